"""Build an appliance from a configuration file and run it in QEMU; see appliance.sh.

An appliance is a kernel and an initramfs. The initramfs contains lowsuper-init, Python, lowsuper,
busybox, dropbear, and the configured daemons with their shared libraries.
"""

from __future__ import annotations

import argparse
import gc
import sys
from pathlib import Path

from accounts import PASSWORD_HASH
from builder import EXAMPLES, build
from chroot import InvalidConfigError
from emulator import NO_DISK, run, ssh
from image import BuildError, MissingError, report
from target import ARCHITECTURES, HOST

from lowsuper.core.base.errors import EXIT_CONFIG

EXAMPLE = EXAMPLES / "appliance.ini"


def main() -> int:
    """Run the requested subcommand and return the exit status."""
    parser = argparse.ArgumentParser(prog="appliance.sh")
    default = Path(sys.prefix) / "appliance"
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument(
        "--output", type=Path, default=default, help=f"image directory (default: {default})"
    )
    subparsers = parser.add_subparsers(required=True)
    subparser = subparsers.add_parser("build", parents=[common], help="build the image")
    subparser.add_argument("config", type=Path, nargs="?", default=EXAMPLE)
    subparser.add_argument(
        "--roots", action="store_true", help="use two root disks, for A/B updates"
    )
    subparser.add_argument(
        "--add",
        action="append",
        default=[],
        metavar="PATH[:TARGET]",
        help="copy a file or directory, with the libraries and interpreters of its programs",
    )
    subparser.add_argument(
        "--fallback", type=Path, metavar="FILE", help="configuration to boot if CONFIG is invalid"
    )
    subparser.add_argument(
        "--password-hash",
        type=parse_password_hash,
        metavar="HASH",
        help="root's password for the console, as printed by: openssl passwd -6",
    )
    subparser.add_argument(
        "--arch", choices=ARCHITECTURES, default=HOST.name, help="architecture (default: amd64)"
    )
    subparser.add_argument(
        "--package",
        action="append",
        default=[],
        metavar="NAME",
        help="Debian package in which to find programs and libraries for an ARM image",
    )
    subparser.set_defaults(handler=build)
    subparser = subparsers.add_parser(
        "run", parents=[common], help="boot the image, optionally to run one command"
    )
    subparser.add_argument(
        "--accel", choices=("tcg", "kvm"), default="tcg", help="QEMU accelerator (default: tcg)"
    )
    subparser.add_argument("--memory", type=int, default=256, help="memory in MB (default: 256)")
    subparser.add_argument(
        "--port", action="append", default=[], type=parse_port, metavar="HOST:GUEST"
    )
    subparser.add_argument(
        "--data",
        type=Path,
        help="data disk, created and formatted as ext4 if missing; to try the mkfs key, create a "
        "blank one with truncate -s 64M FILE (default: OUTPUT/data)",
    )
    subparser.add_argument(
        "--no-data", dest="data", action="store_const", const=NO_DISK, help="omit the data disk"
    )
    subparser.add_argument("--append", default="", help="extra kernel parameters")
    subparser.add_argument("--qemu", action="append", default=[], help="extra argument for QEMU")
    subparser.add_argument("command", nargs="*")
    subparser.set_defaults(handler=run)
    subparser = subparsers.add_parser("ssh", parents=[common], help="log in, or run a command")
    subparser.add_argument("command", nargs=argparse.REMAINDER)
    subparser.set_defaults(handler=ssh)
    arguments = parser.parse_args()
    if arguments.handler is build and arguments.config.resolve() == EXAMPLE:
        arguments.fallback = arguments.fallback or EXAMPLE.with_name("fallback.ini")
    try:
        return arguments.handler(arguments) or 0
    except InvalidConfigError as error:
        report(str(error))
        return EXIT_CONFIG
    except (MissingError, BuildError) as error:
        report(f"appliance: {error}")
    except OSError as error:
        report(f"appliance: {error.filename or arguments.output}: {error.strerror}")
    return 1


def parse_password_hash(text: str) -> str:
    """Validate a password hash. The error does not repeat the text, which may be a password."""
    if not PASSWORD_HASH.fullmatch(text):
        raise argparse.ArgumentTypeError(
            "must be the output of openssl passwd -6, in single quotes"
        )
    return text


def parse_port(text: str) -> tuple[str, str]:
    """Return the ports of HOST:GUEST."""
    host, colon, guest = text.partition(":")
    if not (colon and host.isdigit() and guest.isdigit()):
        raise argparse.ArgumentTypeError("must be HOST:GUEST, such as 8080:80")
    return host, guest


if __name__ == "__main__":
    gc.disable()  # it would traverse the syntax trees of all modules, which have no cycles
    sys.exit(main())
