"""A master that ends where it would start its first process: what a start costs until then.

`first_clone.py FILE` ends with 0 and prints the names of all modules that are loaded by then. It
knows nothing of site-packages but what the environment variable PACKAGES names, so that `-I -S`
can be given. Under valgrind, which lacks pidfd_open(2), the call is never made.
"""

from __future__ import annotations

import os
import sys

# Not by pathlib, which would be among what is counted.
sys.path += [os.path.abspath(f"{__file__}/../../.."), os.environ["PACKAGES"]]


def end(*_):
    os.write(1, " ".join(sys.modules).encode())
    os._exit(0)


if __name__ == "__main__":
    from lowsuper import importer
    from lowsuper.cli import main

    importer.install()
    from lowsuper.linux import native
    from lowsuper.process import spawn

    native.pidfd_open = lambda *_: os.open("/dev/null", os.O_RDONLY)
    spawn._spawn = end

    sys.exit(main(sys.argv[1:]) or 1)
