"""`lowsuper image`: manage the image cache."""

from __future__ import annotations

import json
import os

from lowsuper.config.daemon.images import SHORT_DIGEST_SIZE, parse_reference
from lowsuper.config.read.files import load_config
from lowsuper.config.read.ini import INI, find_format
from lowsuper.core.base.options import HELP, OPERAND, OptionError, OptionParser, OptionSpec
from lowsuper.image.cache import DEFAULT_DIRECTORY, ImageCache, ImageError, normalize
from lowsuper.image.pull import print_progress, pull
from lowsuper.linux import stdio
from lowsuper.process.exposure import pack_for_import

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

USAGE = f"""\
Usage: lowsuper image pull REFERENCE|FILE.ini...
       lowsuper image list [--json]
       lowsuper image prune

Manage the cache of OCI images.

  pull   fetch an image, or all images of a configuration, even if it is cached;
         running daemons keep their image until lowsuper apply or reload
  list   show the cached images, and whether a running master uses them
  prune  delete all images that no running master uses or will use after a reload

  --image-dir DIR  the cache (default: $LOWSUPER_IMAGE_DIR or {DEFAULT_DIRECTORY})

A REFERENCE is docker://NAME[:TAG], oci-archive:FILE or any other source of skopeo(1).
pull prints the source's digest. sha256:DIGEST and REFERENCE@sha256:DIGEST name a cached image.
Exit status: 0 on success, 1 on failure, 2 for a usage error, 78 if FILE is invalid.
"""
_OPTIONS = (HELP, OptionSpec("json"), OptionSpec("image-dir", metavar="DIR"))
EXIT_USAGE, EXIT_INTERRUPTED = 2, 130


def main(args: Sequence[str]) -> int:
    """Run `lowsuper image` with the arguments after the subcommand; return the exit code."""
    try:
        parsed = list(OptionParser(args, _OPTIONS).parse())
        return _dispatch([value for name, value in parsed if name == OPERAND], dict(parsed))
    except OptionError as error:
        stdio.write(f"lowsuper: image: {error}\n", 2)
        return EXIT_USAGE
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ImageError(f"cannot use the image cache: {error}") from None


def _dispatch(operands: list[str], options: dict[str, str]) -> int:
    directory = options.get("image-dir")
    cache = ImageCache(directory or os.environ.get("LOWSUPER_IMAGE_DIR"))
    match operands:
        case _ if "help" in options:
            stdio.write(USAGE)
        case ["pull", *sources] if sources:
            for source in sources:
                if (source.endswith(".ini") or find_format(source) != INI) and ":" not in source:
                    _pull_configured(source, directory)
                else:
                    _pull(cache, source, b"")
        case ["list"]:
            cache.open(create=False)
            stdio.write(_format_json(cache) if "json" in options else _format_table(cache))
        case ["prune"]:
            cache.open(create=False)
            for digest, references in cache.prune().items():
                stdio.write(" ".join(("removed", digest[:SHORT_DIGEST_SIZE], *references)) + "\n")
        case _:
            stdio.write(USAGE, 2)
            return EXIT_USAGE
    return 0


def _pull_configured(path: str, directory: str | None) -> None:
    spec = load_config([path], os.environ)
    references = [each.image for each in (spec.jail, *spec.daemons) if each and each.image]
    if not references:
        raise ImageError(f"{path} has no image or namespace-image setting")
    for reference in dict.fromkeys(references):
        _pull(ImageCache(directory or spec.image_dir), reference, pack_for_import(spec))


def _pull(cache: ImageCache, reference: str, exposed: bytes) -> None:
    try:
        name = normalize(parse_reference(reference))
        cache.open(create=True)
        digest = pull(cache, name, exposed, print_progress)
    except (ImageError, OSError, ValueError) as error:
        raise ImageError(f"cannot pull {reference}: {error}") from None
    stdio.write(f"sha256:{cache.source_digest(digest)}\n")


def _format_table(cache: ImageCache) -> str:
    lines = ["DIGEST        USED  REFERENCE\n"]
    for digest, references in sorted(cache.list_images().items(), key=lambda item: item[1]):
        used = "yes" if cache.is_used(digest) else "no"
        short = cache.source_digest(digest)[:SHORT_DIGEST_SIZE]
        lines += [f"{short}  {used:4}  {each}\n" for each in references or ["-"]]
    return "".join(lines)


def _format_json(cache: ImageCache) -> str:
    images = [
        {
            "digest": f"sha256:{cache.source_digest(digest)}",
            "references": references,
            "used": cache.is_used(digest),
        }
        for digest, references in cache.list_images().items()
    ]
    return json.dumps({"schema": 1, "images": images}) + "\n"
