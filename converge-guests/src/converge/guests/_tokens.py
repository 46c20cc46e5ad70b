"""A token is a compact JWS (RFC 7515) with EdDSA. It covers the bytes as sent, so nothing has to be canonical."""

from __future__ import annotations

import hashlib
import json
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from jwt.utils import base64url_decode, base64url_encode

from converge.core.errors import ConvergeError
from converge.core.identity import Identity, check_public_key, fingerprint_of
from converge.core.plain import has_too_many_values, parse_json, to_json
from converge.core.text import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from pathlib import Path

MAX_REQUEST_BYTES = 1024 * 1024
MAX_REQUEST_VALUES = 50_000
_ALGORITHM = "EdDSA"
_JWS = jwt.PyJWS(algorithms=[_ALGORITHM])
# The last character of a signature has four spare bits. They must be 0, or one signature would have 16 spellings.
_COMPACT = re.compile(r"([\w-]{1,400})\.[\w-]+\.[\w-]{85}[AQgw]", re.ASCII)
_T = TypeVar("_T")


class GuestError(ConvergeError):
    """A request, a receipt or a command is refused. `status` is that of HTTP."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status


class Opened(NamedTuple):
    """What a valid token says, the id of the key that has signed it, and the digest of its payload."""

    said: Any
    key: str
    digest: str


class Signer:
    """Signs with the private key of `identity`."""

    def __init__(self, identity: Identity) -> None:
        assert identity.private_key is not None  # it comes from a key file
        self.id = identity.fingerprint
        self._key = Ed25519PrivateKey.from_private_bytes(identity.private_key)
        self._jwk = {"kty": "OKP", "crv": "Ed25519", "x": base64url_encode(identity.public_key).decode()}

    @classmethod
    def of_file(cls, file: Path, *, create: bool = False) -> Signer:
        """Load a key. With `create`, a file that is missing gets a new one."""
        if create and not file.exists():
            file.parent.mkdir(0o700, parents=True, exist_ok=True)
            try:
                Identity.generate().save(file)
            except FileExistsError:  # another process was faster
                return cls.of_file(file)
        return cls(Identity.load(file))

    def sign(self, kind: str, said: msgspec.Struct | str) -> str:
        """Return a token of this kind. A str is a payload from `payload_of`."""
        payload = said if isinstance(said, str) else payload_of(said)
        return _JWS.encode(payload.encode(), self._key, _ALGORITHM, {"typ": f"converge-{kind}", "jwk": self._jwk})


def payload_of(said: msgspec.Struct) -> str:
    """Return the JSON text of a message."""
    plain = to_json(msgspec.to_builtins(said, builtin_types=[bytes]))
    return json.dumps(plain, separators=(",", ":"), allow_nan=False, ensure_ascii=False)


def digest(text: str) -> str:
    """Return the SHA-256 of a text in UTF-8, as hex."""
    return hashlib.sha256(text.encode()).hexdigest()


def claimed_key(token: str, kind: str) -> str:
    """Return the id of the key that a token names. This is cheap, and proves nothing."""
    return _key_in(token, kind)[0]


def open_token(
    token: str,
    kind: str,
    shape: Any,  # noqa: ANN401  # a class or a union
    *,
    by: Collection[str] | None = None,
    on_request: Callable[[], None] | None = None,
) -> Opened:
    """Check a token and parse its payload. Raises `GuestError`, also if it is not signed `by` one of these keys.

    A gateway gives `on_request`, which is called between the two. The payload then has the limits of a request.
    """
    key_id, key = _key_in(token, kind)
    if by is not None and key_id not in by:
        raise GuestError(f"the {kind} is signed by the key {key_id[:16]}, which is not the expected one", 403)
    try:
        payload: bytes = _JWS.decode(token, key, [_ALGORITHM])
    except jwt.PyJWTError:
        raise GuestError(f"the {kind} does not match its signature") from None
    if on_request is not None:
        on_request()
        if has_too_many_values(payload, MAX_REQUEST_VALUES):
            raise GuestError(f"the {kind} has more than {MAX_REQUEST_VALUES:,} values", 413)
    return Opened(parse(payload, kind, shape), key_id, hashlib.sha256(payload).hexdigest())


def parse(payload: bytes, kind: str, shape: type[_T]) -> _T:
    """Return a payload as `shape`. It has to be plain data: no repeated key, no huge number, no deep nesting."""
    try:
        return msgspec.convert(parse_json(payload.decode()), shape)
    except (ValueError, TypeError, OverflowError) as error:
        raise GuestError(f"the {kind} is invalid: {printable(str(error)):.300}") from None


def _key_in(token: str, kind: str) -> tuple[str, Ed25519PublicKey]:
    if (parts := _COMPACT.fullmatch(token)) is None:
        raise GuestError(f"the {kind} is not a compact JWS")
    return _key_in_header(parts[1], kind)


@lru_cache(1024)
def _key_in_header(header: str, kind: str) -> tuple[str, Ed25519PublicKey]:
    """A header has these three fields and no other, so no option of JOSE can change how it is checked."""
    try:
        fields = json.loads(base64url_decode(header))
        jwk = {"kty": "OKP", "crv": "Ed25519", "x": fields["jwk"]["x"]}
        check_public_key(public_key := base64url_decode(jwk["x"]))
    except (ValueError, TypeError, KeyError, ConvergeError):
        raise GuestError(f"the header of the {kind} has no usable Ed25519 key as its jwk") from None
    if fields != {"alg": _ALGORITHM, "typ": f"converge-{kind}", "jwk": jwk}:
        raise GuestError(
            f"the header must have only alg {_ALGORITHM}, typ converge-{kind}, and jwk with kty, crv and x"
        )
    return fingerprint_of(public_key), Ed25519PublicKey.from_public_bytes(public_key)
