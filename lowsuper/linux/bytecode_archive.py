"""The name under which the installer of any release finds `linux.loading.bytecode_archive`."""

from __future__ import annotations

from lowsuper.linux.loading.bytecode_archive import ARCHIVE

__all__ = ["ARCHIVE"]
