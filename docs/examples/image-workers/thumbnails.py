"""Makes thumbnails of pictures. Run it on as many machines as you like, with a process for each core.

millpond work images thumbnails:make --group thumbnails --processes 4
"""

import re
from pathlib import Path

import millpond


def make(message: millpond.Message[bytes, bytes]) -> None:
    """Write the picture that a message names at a quarter of its size, beside it."""
    picture = Path(message.value.decode())
    try:
        small = reduced(picture.read_bytes())
    except ValueError as error:
        message.reject(f"{picture.name}: {error}")  # another attempt would not help
        return
    part = picture.with_name(f"{message.id}.part")
    part.write_bytes(small)
    part.replace(picture.with_suffix(".thumb.ppm"))  # it is there as a whole, or not at all


def reduced(picture: bytes, step: int = 4) -> bytes:
    """Every fourth pixel of every fourth row. The format is PPM, which needs no library."""
    head = re.match(rb"P6\s(\d+)\s(\d+)\s255\s", picture)
    if head is None:
        raise ValueError("this is not a PPM picture")
    width, height = int(head[1]), int(head[2])
    pixels = picture[head.end() :]
    if not 0 < 3 * width * height == len(pixels):
        raise ValueError("a part of the picture is missing")
    starts = [3 * (y * width + x) for y in range(0, height, step) for x in range(0, width, step)]
    size = b"P6 %d %d 255\n" % (-(-width // step), -(-height // step))
    return size + b"".join(pixels[at : at + 3] for at in starts)
