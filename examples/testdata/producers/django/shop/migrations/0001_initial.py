from django.db import migrations


class Migration(migrations.Migration):
    """The guide's migration depends on this one. The test itself creates the table of orders."""
