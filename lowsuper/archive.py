"""An empty module, whose .pyc file `linux.bytecode_archive` replaces with the bytecode archive.

Installers therefore remove the archive with the package.
"""

from __future__ import annotations
