"""TLS for both sides: contexts from files, and the hash of the hub's certificate."""

import hashlib
import ssl
lazy import os

from converge.network.transport.websocket._errors import InsecureConnection
from converge.network.transport.websocket._protocol import NO_CERTIFICATE
from converge.observability.http import is_loopback

__all__ = ["client_context", "is_loopback", "own_certificate_hash", "peer_certificate_hash", "server_context"]

_HANDSHAKE_STEPS = 10


def server_context(
    context: ssl.SSLContext | None,
    cert: str | os.PathLike[str] | None,
    key: str | os.PathLike[str] | None,
) -> ssl.SSLContext | None:
    """Return `context`, or one from PEM files (`key` may be in the file of `cert`), or None for no TLS.

    Raises `ValueError` for both at once or a key without a certificate, and `OSError` (also `ssl.SSLError`) if the
    files cannot be read or do not match.
    """
    if context is not None and (cert is not None or key is not None):
        raise ValueError("give either an ssl_context or the files cert and key, not both")
    if cert is None:
        if key is not None:
            raise ValueError("TLS needs more than a key; give the file of its certificate as cert")
        return context
    made = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    made.load_cert_chain(cert, key)
    return made


def client_context(
    context: ssl.SSLContext | None, ca: str | os.PathLike[str] | None, *, hub_id: str | None
) -> ssl.SSLContext:
    """Return `context`, or one that trusts the PEM file `ca`, or one that trusts what the system does.

    With a `hub_id` and neither of them, the certificate is not verified: the hub signs the hash of the certificate that
    this side sees, which a man in the middle cannot do.
    """
    if context is not None and ca is not None:
        raise ValueError("give either an ssl_context or the file ca, not both")
    if context is None:
        context = ssl.create_default_context(cafile=ca)
        if hub_id is not None and ca is None:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
    elif hub_id is None and (context.verify_mode is not ssl.CERT_REQUIRED or not context.check_hostname):
        raise InsecureConnection(
            "the ssl_context does not verify the certificate of the hub, and there is no hub_id, so anybody could be "
            "the hub; give the hub_id that `converge hub` prints, or verify the certificate and its host name"
        )
    return context


def own_certificate_hash(context: ssl.SSLContext | None) -> bytes:
    """Return the SHA-256 of the certificate of a server with `context`, or zeros without TLS.

    Python cannot read the certificate from a context, so this makes a handshake in memory. A context with several
    certificates (by server name) is not supported.
    """
    if context is None:
        return NO_CERTIFICATE
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    probe = ssl.create_default_context()
    probe.check_hostname = False
    probe.verify_mode = ssl.CERT_NONE
    server = context.wrap_bio(to_server, to_client, server_side=True)
    client = probe.wrap_bio(to_client, to_server)
    for _ in range(_HANDSHAKE_STEPS):
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError:  # a server that requires client certificates; it has sent its own by then
                break
        certificate = _certificate(client)
        if certificate is not None:
            return hashlib.sha256(certificate).digest()
    raise ValueError("the ssl_context shows no certificate; load one with load_cert_chain(), or give cert and key")


def _certificate(client: ssl.SSLObject) -> bytes | None:
    try:
        return client.getpeercert(binary_form=True)
    except ValueError:  # the handshake is not complete
        return None


def peer_certificate_hash(connection: ssl.SSLObject | None) -> bytes:
    """Return the SHA-256 of the server's certificate on `connection`, or zeros without TLS."""
    if connection is None:
        return NO_CERTIFICATE
    certificate = connection.getpeercert(binary_form=True)
    return NO_CERTIFICATE if certificate is None else hashlib.sha256(certificate).digest()
