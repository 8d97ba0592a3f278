"""What happens after an upload, outside the request."""

from io import BytesIO

from django.core.files.base import ContentFile
from django.core.mail import send_mail
from PIL import Image, UnidentifiedImageError

from album.models import Photo
from millpond.django import app


@app.task(retries=[5, 60, 600])
def thank(address: str) -> None:
    """Send an e-mail. If the mail server is down, try again later."""
    send_mail("Thank you", "Your photo is in the album.", "album@example.org", [address])


@app.task(queue="images", run_in="process", time_limit=60, fail_on=(UnidentifiedImageError,))
def make_thumbnail(photo_id: int, size: int = 128) -> None:
    """Store a small copy of a photo. A file that is not a picture fails at once."""
    photo, small = Photo.objects.get(pk=photo_id), BytesIO()
    with photo.original.open() as file, Image.open(file) as image:
        image.thumbnail((size, size))
        image.convert("RGB").save(small, "JPEG")
    photo.thumbnail.save(f"{photo_id}.jpg", ContentFile(small.getvalue()))
