"""The bytecode archive is stored as the .pyc file of this empty module.

Installers therefore remove it with the package. It contains, in this order:

1. The bytecode of an empty module, so that compileall(1) finds the file up to date.
2. A copy of the .pyc file of each module that a master can need.
3. A marshalled dictionary that maps the result of `importer.archive_key` to the offset of a copy.
4. The offset of the dictionary, and `importer.ARCHIVE_END`.
"""

from __future__ import annotations
