import json
import os

import django
from django.db import connection, models, transaction

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()


class Order(models.Model):
    state = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "orders"


# Insert block 2 of "Django".
