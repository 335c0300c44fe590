"""List the parts of a log and return their bytes, so that a client can search all of it.

No request reads more than `MAX_READ_BYTES`, and a worker reads the files, so a log of any size
cannot delay the master.
"""

from __future__ import annotations

from binascii import b2a_base64

from lowsuper.control.protocol import MAX_READ_BYTES
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.log.stored import StoredRing
from lowsuper.log.streams import STDERR_SUFFIX
lazy from lowsuper.control.protocol import ControlRequest
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.log.stored import Gap, StoredFiles


def read_part(stored: StoredFiles | StoredRing, request: ControlRequest) -> bytes:
    """Return the response to a `logs` request with `part`, or raise LowsuperError."""
    blocks = stored.read(request.part, request.offsets, request.length)
    # JSON needs no escapes in Base64, and its encoder would be slow to find that out.
    strings = b",".join(b'"%b"' % b2a_base64(each, newline=False) for each in blocks)
    return b'{"schema":1,"ok":true,"blocks":[%b]}\n' % strings


def list_parts(
    stored: StoredFiles | StoredRing, spec: DaemonSpec, older: Gap, master_file: str
) -> dict[str, object]:
    """Return the fields of the response to a request with `parts`, or raise LowsuperError.

    `older` is what a ring buffer lacks, and `master_file` the file that may have it.
    """
    fields: dict[str, object] = {"name": spec.name.removesuffix(STDERR_SUFFIX)}
    parts, gaps = stored.list_parts()
    if isinstance(stored, StoredRing):
        # A busy daemon would overwrite a small buffer before the next request.
        start = max(parts[0].start, parts[0].end - MAX_READ_BYTES)
        (recent,) = stored.read(parts[0].id, [start], parts[0].end - start)
        fields["recent"] = b2a_base64(recent, newline=False).decode()
        if older:
            gaps.append({**older, "file": master_file} if master_file else older)
        if master_file:
            fields["master_file"] = master_file
    elif spec.log is not None and spec.log.kind == "file":
        fields["file"] = canonical_path(spec.log.path)
    return {**fields, "parts": parts, "gaps": gaps}
