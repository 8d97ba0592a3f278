"""Settings for trying the site on your own machine."""

import os
from pathlib import Path

HERE = Path(__file__).parents[1]

DEBUG = True
SECRET_KEY = "only for this example"  # noqa: S105 - the site signs nothing
ROOT_URLCONF = "album.views"
INSTALLED_APPS = ["album", "millpond.django"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MEDIA_ROOT = HERE / "media"
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = HERE / "mail"

if "PGHOST" in os.environ:  # PGPORT, PGUSER and PGPASSWORD count too
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
else:
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(HERE / "album.db")}}
