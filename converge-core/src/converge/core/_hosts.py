"""Whether a host is this machine. Every listener and client asks that before it does without TLS."""

import ipaddress


def is_loopback(host: str | None) -> bool:
    """Return whether `host` is `localhost` or a loopback IP address. Names are not resolved."""
    try:
        return ipaddress.ip_address(host or "").is_loopback
    except ValueError:
        return host == "localhost"
