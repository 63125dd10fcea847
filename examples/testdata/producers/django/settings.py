import os
from urllib.parse import urlsplit

url = urlsplit(os.environ["APP_URL"])

SECRET_KEY = "unused"
INSTALLED_APPS = ["shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": url.hostname,
        "PORT": url.port,
        "USER": url.username,
        "PASSWORD": url.password,
        "NAME": url.path.removeprefix("/"),
    }
}
