"""An empty module, whose .pyc file is replaced with the bytecode archive.

Installers therefore remove the archive with the package. See `linux.loading.bytecode_archive`.
"""

from __future__ import annotations
