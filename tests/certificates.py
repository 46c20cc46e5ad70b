"""A pytest plugin that lets HTTP clients read a trusted certificate only when they need it.

Each client of httpx parses the whole bundle of certificates when it is made, which takes 15 ms, though the tests speak
plain HTTP. From a folder, OpenSSL reads a single certificate during a handshake. So the tests and their programs get
the system's folder in place of its bundle, if both have the same certificates. So pip still works.
"""

import re
import ssl
from pathlib import Path

import pytest

CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


def certificates_in(*files: Path) -> set[bytes]:
    return {certificate for file in files if file.is_file() for certificate in CERTIFICATE.findall(file.read_bytes())}


def pytest_configure(config: pytest.Config) -> None:
    paths = ssl.get_default_verify_paths()
    if paths.cafile is None or paths.capath is None:
        return
    # OpenSSL finds a certificate by the hash of its subject, as in `5ad8a5d6.0`.
    in_folder = certificates_in(*Path(paths.capath).glob("????????.[0-9]"))
    if not in_folder or in_folder != certificates_in(Path(paths.cafile)):
        return
    patch = pytest.MonkeyPatch()
    patch.delenv("SSL_CERT_FILE", raising=False)
    patch.setenv("SSL_CERT_DIR", paths.capath)
    config.add_cleanup(patch.undo)
