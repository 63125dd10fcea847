from pathlib import Path

from django.db import migrations

# Insert block 1 of "Django".
