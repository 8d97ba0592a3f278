"""The pages of the site, and their addresses."""

from django.db import transaction
from django.forms import modelform_factory
from django.http import FileResponse, HttpRequest, HttpResponse, HttpResponseBase
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from album.models import Photo
from album.tasks import make_thumbnail, thank

PhotoForm = modelform_factory(Photo, fields=["owner", "original"])


@require_POST
def upload(request: HttpRequest) -> HttpResponse:
    """Store a photo and its two jobs: all of them, or none."""
    form = PhotoForm(request.POST, request.FILES)
    if not form.is_valid():
        return HttpResponse(form.errors.as_text(), "text/plain", status=400)
    with transaction.atomic():
        photo = form.save()
        make_thumbnail.enqueue(photo.pk)
        thank.enqueue(photo.owner)
    return HttpResponse(f"/photos/{photo.pk}/thumbnail\n", "text/plain", status=201)


def thumbnail(request: HttpRequest, photo_id: int) -> HttpResponseBase:
    """Return the thumbnail, or 404 while there is none."""
    return FileResponse(get_object_or_404(Photo.objects.exclude(thumbnail=""), pk=photo_id).thumbnail.open())


urlpatterns = [path("photos", upload), path("photos/<int:photo_id>/thumbnail", thumbnail)]
