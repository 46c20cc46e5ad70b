"""A token is a compact JWS (RFC 7515) with EdDSA. It covers the bytes as sent, so nothing has to be canonical."""

import hashlib
import json
import re
from functools import lru_cache
from typing import Any, NamedTuple
lazy from collections.abc import Collection
lazy from pathlib import Path

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from jwt.utils import base64url_decode, base64url_encode

from converge.core.errors import ConvergeError
from converge.core.identity import Identity, check_public_key, fingerprint_of
from converge.core.plain import pack, parse_json, to_json
from converge.core.text import printable

MAX_REQUEST_BYTES = 1024 * 1024
MAX_REQUEST_VALUES = 50_000
_ALGORITHM = "EdDSA"
_NEWER_NAME = "Ed25519"  # of the same algorithm, by RFC 9864. It is accepted, but not sent
_JWS = jwt.PyJWS(algorithms=[_ALGORITHM])
_JWS.register_algorithm(_NEWER_NAME, _JWS.get_algorithm_by_name(_ALGORITHM))
_BASE64URL = re.compile(r"[\w-]+", re.ASCII)
# The last character of a signature has four spare bits. They must be 0, or one signature would have 16 spellings.
_COMPACT = re.compile(r"([\w-]{1,400})\.[\w-]+\.[\w-]{85}[AQgw]", re.ASCII)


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
        self._jwk = _jwk_of(identity.public_key)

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
        key = jwt.Key.load(self._key, _ALGORITHM, jws=_JWS)
        return _JWS.encode(payload.encode(), key, _ALGORITHM, {"typ": f"converge-{kind}", "jwk": self._jwk})


def payload_of(said: msgspec.Struct) -> str:
    """Return the JSON text of a message."""
    return json_of(msgspec.to_builtins(said, builtin_types=[bytes]))


def json_of(plain: object) -> str:
    """Return the JSON text of plain data."""
    return json.dumps(to_json(plain), separators=(",", ":"), allow_nan=False, ensure_ascii=False)


def digest(text: str) -> str:
    """Return the SHA-256 of a text in UTF-8, as hex."""
    return hashlib.sha256(text.encode()).hexdigest()


def open_token(token: str, kind: str, shape: Any, *, by: Collection[str] | None = None) -> Opened:  # noqa: ANN401  # a class or a union
    """Check a token and parse its payload. Raises `GuestError`, also if it is not signed `by` one of these keys."""
    payload, key = signed_payload(token, kind)
    if by is not None and key not in by:
        raise GuestError(f"the {kind} is signed by the key {key[:16]}, which is not the expected one", 403)
    return Opened(parse(payload, kind, shape), key, hashlib.sha256(payload).hexdigest())


def signed_payload(token: str, kind: str) -> tuple[bytes, str]:
    """Return the payload of a token, and the id of the key that has signed it. Raises `GuestError`."""
    if (parts := _COMPACT.fullmatch(token)) is None:
        raise GuestError(f"the {kind} is not a compact JWS")
    key_id, key = _key_in_header(parts[1], kind)
    try:
        return _JWS.decode(token, key, [_ALGORITHM, _NEWER_NAME]), key_id
    except jwt.PyJWTError:
        raise GuestError(f"the {kind} does not match its signature") from None


def parse[T](payload: bytes, kind: str, shape: type[T]) -> T:
    """Return a payload as `shape`. It has to be plain data: no repeated key, no huge number, no deep nesting."""
    try:
        pack(plain := parse_json(payload.decode()))  # refuses what no store can hold, such as a lone surrogate
        return msgspec.convert(plain, shape)
    except (ValueError, TypeError, OverflowError) as error:
        raise GuestError(f"the {kind} is invalid: {printable(f'{error!s:.300}')}") from None


@lru_cache(1024)
def _key_in_header(header: str, kind: str) -> tuple[str, jwt.Key]:
    """A header has these three fields and no other, so no option of JOSE can change how it is checked."""
    try:
        fields: Any = parse_json(base64url_decode(header).decode())
        encoded_key = fields["jwk"]["x"]
        # The decoder only warns of "+" and "/", and a stranger must not be able to cause warnings.
        public_key = base64url_decode(encoded_key) if _BASE64URL.fullmatch(encoded_key) else b""
        check_public_key(public_key)
    except ValueError, TypeError, KeyError, ConvergeError:
        raise GuestError(f"the header of the {kind} has no usable Ed25519 key as its jwk") from None
    algorithm = _NEWER_NAME if fields.get("alg") == _NEWER_NAME else _ALGORITHM
    if fields != {"alg": algorithm, "typ": f"converge-{kind}", "jwk": _jwk_of(public_key)}:
        raise GuestError(
            f"the header must have only alg {_ALGORITHM} or {_NEWER_NAME}, typ converge-{kind}, "
            "and jwk with kty, crv and x"
        )
    # PyJWT binds a key to one name of its algorithm, and refuses a token that has the other name.
    key = jwt.Key.load(Ed25519PublicKey.from_public_bytes(public_key), algorithm, jws=_JWS)
    return fingerprint_of(public_key), key


def _jwk_of(public_key: bytes) -> dict[str, str]:
    return {"kty": "OKP", "crv": "Ed25519", "x": base64url_encode(public_key).decode()}
