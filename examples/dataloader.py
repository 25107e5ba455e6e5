"""Reads shuffled images through a DataLoader, and checks that every epoch yields the same samples."""

import argparse
import collections
import pathlib
import zlib

import efc
import torch
import webdataset
from torch.utils.data import DataLoader, RandomSampler
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2

TRANSFORM = v2.Compose([v2.Resize((64, 64)), v2.ToImage()])


def image_loader(directory, **options):
    """Returns a loader for DIRECTORY/CLASS/*.jpg. It opens one file for each sample, in random order."""
    images = ImageFolder(directory, TRANSFORM)
    sampler = efc.announce(RandomSampler(images), lambda index: images.samples[index][0])
    return DataLoader(images, sampler=sampler, **options)


def shard_loader(directory, **options):
    """Returns a loader for DIRECTORY/*.tar. Each process reads whole shards, and shuffles in a buffer."""
    shards = sorted(str(path) for path in directory.glob("*.tar"))
    if not shards:
        raise SystemExit(f"{directory} has no shards")
    samples = webdataset.WebDataset(shards, shardshuffle=len(shards)).shuffle(1000)
    return DataLoader(samples.decode("pil").to_tuple("jpg", "cls").map_tuple(TRANSFORM, None), **options)


def run_epoch(loader):
    """Stands in for the training loop. Returns how often it saw each checksum of a label and its pixels."""
    seen = collections.Counter()
    for images, labels in loader:
        seen.update(zlib.crc32(image.contiguous().numpy(), int(label)) for image, label in zip(images, labels))
    return seen


def main():
    loaders = {"images": image_loader, "shards": shard_loader}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layout", choices=loaders)
    parser.add_argument("directory", type=pathlib.Path)
    parser.add_argument("--epochs", type=int, default=2, help="passes over the data (default: %(default)s)")
    parser.add_argument("--workers", type=int, default=2, help="loader processes (default: %(default)s)")
    args = parser.parse_args()

    loader = loaders[args.layout](
        args.directory,
        batch_size=64,
        num_workers=args.workers,
        persistent_workers=args.workers > 0,
        pin_memory=torch.cuda.is_available(),
    )
    first = None
    for epoch in range(1, args.epochs + 1):
        seen = run_epoch(loader)
        print(f"epoch {epoch}: {seen.total()} samples, checksum {sum(seen.elements()):x}")
        first = first or seen
        if seen != first:
            raise SystemExit(f"epoch {epoch} saw other samples than the first")


if __name__ == "__main__":
    main()
