"""The options of the transport, and the login and TLS settings that follow from them."""

import re
import ssl
from pathlib import Path
from typing import Any

from attrs import field, frozen, validators

from converge.plugins import Secret

_SERVER = re.compile(r"(nats|tls)://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?/?")


@frozen(kw_only=True)
class NatsOptions:
    """The options of `[transport] use = "nats"`.

    `url` lists servers, with commas between them. Deployments that share servers each need their own `namespace`.
    `replicas` servers keep each message. A mailbox holds `maxsize` messages from each sender, for `retention_sec`.
    A start or a send waits `timeout_sec` for servers that are down.

    Log in with `user` and `password`, with a `token`, or with a `credentials` file. `ca` is a PEM file of authorities
    to trust; `cert` and `key` are those of a client certificate. `ca`, `cert` and a `tls://` URL each require TLS.

    The namespace `staging` uses the subjects `converge.staging.>`, and streams such as `MAIL_staging`.

    To limit the bytes of all mailboxes, set the server's `max_file_store`. If your NATS account has
    `max_bytes_required`, each stream gets a fixed size. When the stream `MAIL` is full, sends raise `Undeliverable`:
    raise its `max_bytes` with `nats stream edit`.
    """

    url: str = "nats://127.0.0.1:4222"
    namespace: str | None = None
    replicas: int = field(default=1, validator=[validators.ge(1), validators.le(5)])
    maxsize: int = field(default=1024, validator=validators.ge(1))
    retention_sec: float = field(default=3600.0, validator=validators.ge(1))
    timeout_sec: float = field(default=20.0, validator=validators.gt(0))
    user: str | None = None
    password: Secret | None = None
    token: Secret | None = None
    credentials: Path | None = None
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    def __attrs_post_init__(self) -> None:
        # These texts do not repeat the URL, which may hold a password.
        if "@" in self.url:
            raise ValueError("url must not contain a login; use the options user and password, or token")
        if not all(_SERVER.fullmatch(server) for server in _servers(self)):
            raise ValueError("url must be nats://HOST:PORT or tls://HOST:PORT, with commas between several servers")
        if self.namespace is not None and not re.fullmatch(r"[a-z0-9-]{1,32}", self.namespace):
            raise ValueError(f"namespace must be 1 to 32 lowercase letters, digits or hyphens, not {self.namespace!r}")
        if (self.user is None) != (self.password is None):
            raise ValueError("user and password go together; set both")
        if sum(login is not None for login in (self.user, self.token, self.credentials)) > 1:
            raise ValueError("choose one way to log in: user and password, token, or credentials")
        if self.key is not None and self.cert is None:
            raise ValueError("key belongs to a client certificate; set cert too")


def connect_arguments(options: NatsOptions) -> dict[str, Any]:
    """Return the servers, login and TLS context for nats-py. Raises `ConnectionError` for an unusable file."""
    arguments: dict[str, Any] = {"servers": _servers(options), "user": options.user}
    if options.password is not None:
        arguments["password"] = options.password.reveal()
    if options.token is not None:
        arguments["token"] = options.token.reveal()
    if options.credentials is not None:
        _check_credentials(Path(options.credentials))
        arguments["user_credentials"] = str(options.credentials)
    if options.ca or options.cert or "tls://" in options.url:
        arguments["tls"] = _tls_context(options)
    return arguments


def _servers(options: NatsOptions) -> list[str]:
    return [server.strip() for server in options.url.split(",")]


def _check_credentials(path: Path) -> None:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConnectionError(f"cannot read the NATS credentials file {path}: {error.strerror}") from None
    if b"BEGIN NATS USER JWT" not in content or b"BEGIN USER NKEY SEED" not in content:
        raise ConnectionError(f"{path} is not a NATS credentials file; make one with `nsc generate creds`")


def _tls_context(options: NatsOptions) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=options.ca)
        if options.cert is not None:
            context.load_cert_chain(options.cert, options.key, password="")  # or OpenSSL would prompt for one
    except OSError as error:
        files = ", ".join(str(path) for path in (options.ca, options.cert, options.key) if path is not None)
        raise ConnectionError(f"cannot load {files}: {error}; ca, cert and key must be unencrypted PEM files") from None
    return context
