"""Writes a small dataset of noise twice: as DIRECTORY/images/CLASS/*.jpg, and as DIRECTORY/shards/*.tar."""

import argparse
import io
import pathlib
import random

import webdataset
from PIL import Image

CLASSES = 10
SIDE = 128


def make_jpeg(number):
    """Returns an image of about 10 KB that depends only on its number."""
    pixels = random.Random(number).randbytes(SIDE * SIDE * 3)
    out = io.BytesIO()
    Image.frombytes("RGB", (SIDE, SIDE), pixels).save(out, "JPEG")
    return out.getvalue()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=pathlib.Path)
    parser.add_argument("--samples", type=int, default=4000, help="number of images (default: %(default)s)")
    parser.add_argument("--per-shard", type=int, default=500, help="images in each shard (default: %(default)s)")
    args = parser.parse_args()

    images, shards = args.directory / "images", args.directory / "shards"
    for directory in [shards, *(images / str(label) for label in range(CLASSES))]:
        directory.mkdir(parents=True, exist_ok=True)
    with webdataset.ShardWriter(str(shards / "%04d.tar"), maxcount=args.per_shard, verbose=0) as writer:
        for number in range(args.samples):
            key, label, jpeg = f"{number:07}", number % CLASSES, make_jpeg(number)
            (images / str(label) / f"{key}.jpg").write_bytes(jpeg)
            writer.write({"__key__": key, "jpg": jpeg, "cls": label})

    found = len(list(images.glob("*/*.jpg")))
    if found != args.samples:
        raise SystemExit(f"{images} has {found} images instead of {args.samples}")
    print(f"wrote {found} images and {len(list(shards.glob('*.tar')))} shards")


if __name__ == "__main__":
    main()
