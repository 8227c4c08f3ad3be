"""A company's certificates, made by OpenSSL and mounted as Kubernetes mounts a secret."""

from __future__ import annotations

import ssl
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

CA_EXTENSIONS = ("basicConstraints=critical,CA:true", "keyUsage=critical,keyCertSign,cRLSign")


@dataclass(frozen=True)
class Certificate:
    """The files of a certificate and its key. Only a root has no issuer."""

    path: Path
    key: Path
    issuer: Certificate | None

    @property
    def root(self) -> Certificate:
        return self.issuer.root if self.issuer else self

    def chain(self) -> str:
        """Returns the certificate and its intermediates in PEM format, without the root."""
        return self.path.read_text() + self.issuer.chain() if self.issuer else ""

    def der(self) -> bytes:
        return ssl.PEM_cert_to_DER_cert(self.path.read_text())

    def intermediate(self, name: str, days: int = 700) -> Certificate:
        return _create(self.path.parent, name, self, days, CA_EXTENSIONS)

    def issue(
        self,
        name: str,
        hosts: Sequence[str] = (),
        days: int = 90,
        usage: str = "serverAuth,clientAuth",
        addresses: Sequence[str] = (),
    ) -> Certificate:
        """Issues a certificate with the common name `name`, for the DNS names `hosts`, `addresses` and loopback."""
        own = [f"DNS:{host}" for host in hosts] + [f"IP:{address}" for address in addresses]
        names = ",".join([*own, "DNS:localhost", "IP:127.0.0.1"])
        return _create(self.path.parent, name, self, days, (f"subjectAltName={names}", f"extendedKeyUsage={usage}"))

    def mount(self, directory: Path, trusted: Sequence[Certificate] | None = None) -> Path:
        """Creates or atomically replaces a secret. Its ca.crt has `trusted`, or the root. `()` leaves that file out."""
        files = {"tls.crt": self.chain(), "tls.key": self.key.read_text()}
        if authorities := [self.root] if trusted is None else trusted:
            files["ca.crt"] = "".join(authority.path.read_text() for authority in authorities)
        directory.mkdir(parents=True, exist_ok=True)
        version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
        for name, text in files.items():
            (version / name).write_text(text)
            if not (directory / name).is_symlink():
                (directory / name).symlink_to(f"..data/{name}")
        (directory / "..next").symlink_to(version.name)
        (directory / "..next").replace(directory / "..data")
        return directory


def root_ca(directory: Path, name: str = "root", days: int = 3650) -> Certificate:
    """Creates a root in `directory`, which also gets the files of all that it issues."""
    directory.mkdir(parents=True, exist_ok=True)
    return _create(directory, name, None, days, CA_EXTENSIONS)


def _create(
    directory: Path, name: str, issuer: Certificate | None, days: int, extensions: Sequence[str]
) -> Certificate:
    created = Certificate(directory / f"{name}.crt", directory / f"{name}.key", issuer)
    command: list[str | Path] = ["openssl", "req", "-x509", "-config", "/dev/null", "-days", str(days)]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", created.key]
    command += ["-subj", f"/O=Example/CN={name}", "-out", created.path]
    if issuer:
        command += ["-CA", issuer.path, "-CAkey", issuer.key]
    for extension in extensions:
        command += ["-addext", extension]
    subprocess.run(command, check=True, capture_output=True)
    return created
