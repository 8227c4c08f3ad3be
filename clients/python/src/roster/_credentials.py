"""Reads tokens and CA certificates."""

import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from ._clock import now
from ._tasks import log

_FILE_MAX_BYTES = 1 << 20
_RELOAD_INTERVAL_S = 1.0


def _read_small_file(path: Path) -> bytes:
    try:
        if path.exists() and not path.is_file():
            raise ValueError("not a regular file")
        with path.open("rb") as file:
            data = file.read(_FILE_MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(error.strerror) from None
    if len(data) > _FILE_MAX_BYTES:
        raise ValueError("the file is larger than 1 MiB")
    return data


def _read_pem(path: Path) -> str:
    """Returns the PEM certificates in a file, without the comments around them, which may have any encoding."""
    text = _read_small_file(path).decode("utf-8", "replace")
    pem = "\n".join(re.findall(r"(?s)-----BEGIN CERTIFICATE-----[ -~\s]*?-----END CERTIFICATE-----", text))
    if not pem:
        raise ValueError("expected a certificate in PEM format, saved as UTF-8 and not as UTF-16")
    return pem


def read_ca(path: Path) -> str:
    """Returns the certificates in a file, after checking that they are usable."""
    pem = _read_pem(path)
    try:
        tls_context(pem)
    except ssl.SSLError as error:
        raise ValueError(f"the certificate is damaged: {error}") from None
    return pem


def tls_context(ca: str | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if ca is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(cadata=ca)
    return context


@dataclass(frozen=True)
class CaFile:
    path: Path
    pem: str = field(repr=False, compare=False)


class Trust:
    """The trusted CAs: those in a file, whose changes it follows, or else the system's."""

    def __init__(self, file: CaFile | None) -> None:
        self._file = file
        self._context = tls_context(file.pem if file else None)

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection."""
        try:
            if self._file and (pem := _read_pem(self._file.path)) != self._file.pem:
                self._context = tls_context(pem)
                self._file = CaFile(self._file.path, pem)
        except (ValueError, ssl.SSLError) as error:
            # The file may be in the middle of being replaced.
            log.debug("cannot read the CA file; keeping the previous certificates: %s", error)
        return self._context


def parse_token(text: str) -> str:
    secret = text.removeprefix("\ufeff").strip()
    if not re.fullmatch("[!-~]{1,1024}", secret):
        raise ValueError("expected a single token without spaces, as printed by `roster auth token create`")
    return secret


def read_token(path: Path) -> str:
    try:
        return parse_token(_read_small_file(path).decode("utf-8"))
    except UnicodeDecodeError:
        raise ValueError("invalid encoding: expected UTF-8; if the file is in UTF-16, save it as UTF-8") from None


class Token:
    """The token that is sent with each call. It follows the changes of its file."""

    def __init__(self, secret: str | None, file: Path | None) -> None:
        self.file = file
        self._secret = secret
        self._reload_at = now()

    def secret(self, reload: bool = False) -> str | None:
        if self.file is not None and (reload or now() >= self._reload_at):
            self._reload_at = now() + _RELOAD_INTERVAL_S
            try:
                self._secret = read_token(self.file)
            except ValueError as error:
                # The file may be in the middle of being replaced.
                log.debug("cannot read the token file; keeping the previous token: %s", error)
        return self._secret
