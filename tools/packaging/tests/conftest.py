"""Fixtures: the unpacked package and its running service."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from unpacked import Service, run


@pytest.fixture
def root() -> Iterator[Path]:
    # Unlike pytest's tmp_path, this directory can be reached by the service's user.
    with tempfile.TemporaryDirectory() as directory:
        run("dpkg-deb", "--raw-extract", os.environ["PACKAGE"], directory)
        Path(directory).chmod(0o755)
        yield Path(directory)


@pytest.fixture
def service(root: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    service = Service(root)
    monkeypatch.chdir(root)
    monkeypatch.setenv("SSL_CERT_FILE", str(root / "etc/comb/cert.pem"))
    monkeypatch.setenv("COMB_CA_CERT", str(root / "etc/comb/cert.pem"))
    monkeypatch.setenv("COMB_URL", service.url)
    monkeypatch.setenv("COMB_TOKEN", service.token("--secret-file=etc/comb/token.secret"))
    yield service
    service.close()
