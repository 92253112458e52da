"""The cluster keys: 32 bytes each, in ``/etc/mig/cluster.key``. Any machine that has one is a member of the pool.

The file holds one key as 32 raw bytes, or one or more as lines of 64 hex digits (``#`` starts a comment). Encodings, byte order marks,
whitespace and line endings that editors leave are tolerated. The first key seals outgoing gossip, and all keys are accepted for incoming
gossip. That allows key rotation without downtime: append the new key on every node, then move it to the front on every node, then drop
the old one.
"""

from __future__ import annotations

import hashlib
import os
import stat
from pathlib import Path

from mig import paths, text_files
from mig.errors import BadInput

SIZE = 32
MOST = 8
"""The maximum number of keys in a file. Each key costs one more decryption attempt for an unauthenticated datagram."""
FILE_BYTES = 64 << 10


def parse(data: bytes, source: str) -> list[bytes]:
    """The keys in a file's bytes, at least one; raises :class:`BadInput`."""
    if len(data) == SIZE and not _looks_like_text(data):
        return [data]
    keys: list[bytes] = []
    try:
        text = data.decode(text_files.wide(data) or "utf-8-sig", errors="replace")  # undecodable bytes are harmless in comments
        lines = [line.partition("#")[0].strip() for line in text.splitlines()]
        keys = [bytes.fromhex(line) for line in lines if line]
    except ValueError:
        keys = []
    if not keys or any(len(k) != SIZE for k in keys) or len(keys) > MOST or len(set(keys)) != len(keys):
        raise BadInput(
            f"{source} does not hold a cluster key",
            hint=f"it has one to {MOST} different keys, each a line of 64 hex digits; mosctl key new makes one",
        )
    return keys


def load(path: Path | None = None) -> list[bytes]:
    """This node's keys, empty where there is no file; raises :class:`BadInput` for a file that is no key, or that others may read."""
    file = path or paths.KEY
    try:
        with open(file, "rb") as f:
            mode, data = os.fstat(f.fileno()).st_mode, f.read(FILE_BYTES + 1)
    except FileNotFoundError:
        return []
    except OSError as e:
        raise BadInput(f"the cluster key {file} cannot be read: {e.strerror}") from e
    if stat.S_IMODE(mode) & 0o077:
        raise BadInput(f"others than root may read the cluster key {file} (mode {stat.S_IMODE(mode):o})", hint=f"chmod 600 {file}")
    if len(data) > FILE_BYTES:
        raise BadInput(f"the cluster key {file} exceeds the limit of {FILE_BYTES} bytes")
    return parse(data, str(file))


def write(keys: list[bytes], path: Path | None = None) -> None:
    """Replace the file by ``keys``, mode 600, at once as a whole."""
    file = path or paths.KEY
    file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    fresh = file.with_name(file.name + ".new")
    fresh.unlink(missing_ok=True)
    with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as f:
        f.write(text(keys))
        f.flush()
        os.fsync(f.fileno())
    os.replace(fresh, file)


def text(keys: list[bytes]) -> str:
    """Format ``keys`` as the contents of a key file."""
    return "".join(f"{k.hex()}  # {name(k)}{', seals' if i == 0 else ', accepted'}\n" for i, k in enumerate(keys))


def name(key: bytes) -> str:
    """Return a short name for a key, which is the same on all nodes and reveals nothing about the key."""
    return hashlib.blake2b(key, digest_size=4, person=b"mig key name").hexdigest()


def _looks_like_text(data: bytes) -> bool:
    return all(32 <= b < 127 or b in b"\r\n\t" for b in data)
