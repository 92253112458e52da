"""The node's certificate store: its own certificate, and the fingerprints that omdiscd has learned from authenticated gossip.

A certificate is identified by its fingerprint: the first 16 bytes of the SHA-256 of its DER form, as 22 characters of URL-safe base64.
Sixteen bytes resist a second preimage (2^128 attempts), and are short enough for every gossip record.

Only omdiscd writes the table. Agents and keepers reload it when it changes, so they recognize a node's new certificate as soon as the
pool does, and a restart of omdiscd loses nothing.
"""

from __future__ import annotations

import base64
import hashlib
import logging
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mig import binaries, installation, paths
from mig.errors import MigError
from mig.records import record
from mig.trust.shared_table import Shared

log = logging.getLogger(__name__)

FINGERPRINT = 16
"""The length of a fingerprint in bytes."""


@record(frozen=True)
class Peer:
    """The authenticated node at the other end of a connection."""

    id: int
    name: str


def pem() -> Path:
    """Return the path of the file with this node's private key and certificate."""
    return paths.TRUST / "node.pem"


def make_identity() -> str:
    """Return this node's fingerprint, creating its key and certificate if they are missing, which happens once per boot.

    Raises :class:`MigError` if the relay program is missing.
    """
    if problem := binaries.problem("relay"):
        if not (paths.libexec() / "relay").exists():
            raise MigError(f"this node cannot speak with others: {problem}", hint=installation.remedy("helpers"))
        log.warning("%s: %s", problem, installation.remedy("helpers"))
    paths.TRUST.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not pem().exists():
        fresh = pem().with_name(f"node.{os.getpid()}")
        fresh.unlink(missing_ok=True)
        try:
            subprocess.run([paths.libexec() / "relay", "--make", fresh], check=True, stdin=subprocess.DEVNULL)
        except (OSError, subprocess.CalledProcessError) as e:
            raise MigError(f"no certificate could be made for this node: {e}", hint=installation.remedy("helpers")) from e
        os.replace(fresh, pem())
    return fingerprint_of_pem(pem().read_text())


def fingerprint_of_pem(text: str) -> str:
    """The fingerprint of the certificate in a PEM file."""
    body = text.split("-----BEGIN CERTIFICATE-----")[1].split("-----END CERTIFICATE-----")[0]
    return fingerprint(hashlib.sha256(base64.b64decode(body)).digest())


def fingerprint(sha256: bytes) -> str:
    """The short form of a certificate's SHA-256."""
    return base64.urlsafe_b64encode(sha256[:FINGERPRINT]).rstrip(b"=").decode()


def is_fingerprint(text: object) -> bool:
    """Return whether ``text`` is a well-formed fingerprint."""
    if not isinstance(text, str) or len(text) != 22:
        return False
    try:
        return len(base64.urlsafe_b64decode(text + "==")) == FINGERPRINT
    except ValueError:
        return False


class Store:
    """The on-disk table that maps certificate fingerprints to nodes."""

    def __init__(self, path: Path | None = None) -> None:
        self._file = Shared[dict[str, Peer]](path or paths.TRUST / "known.json", {}, _form, _parse)

    def write(self, nodes: Iterable[tuple[int, str, str]]) -> None:
        """Replace the table by ``nodes``: id, name and fingerprint of each; those without a fingerprint are left out.  No-op when equal."""
        self._file.write({fp: Peer(i, name) for i, name, fp in nodes if is_fingerprint(fp)})

    def who(self, fp: str) -> Peer | None:
        """The node that has this fingerprint."""
        return self._file.read().get(fp)


def _form(known: dict[str, Peer]) -> dict[str, list[Any]]:
    return {fp: [p.id, p.name] for fp, p in sorted(known.items())}


def _parse(rows: dict[str, list[Any]]) -> dict[str, Peer]:
    return {fp: Peer(int(i), str(name)) for fp, (i, name) in rows.items()}
