"""The files and maintainer scripts of the package."""

import gzip
import re
import shutil
from pathlib import Path

from unpacked import UNIT, directives, run


def test_binaries_are_stripped_and_declare_their_libraries(root: Path) -> None:
    for name in ("combd", "combctl", "combload"):
        sections = run("readelf", "--sections", "--wide", root / "usr/bin" / name)
        assert ".symtab" not in sections and ".debug_info" not in sections
    assert "libc6 (>=" in (root / "DEBIAN/control").read_text()


def test_manuals_completions_and_licences_are_included(root: Path) -> None:
    for name, text in {
        "man/man1/combctl.1.gz": b".TH",
        "man/man1/combctl-queues.1.gz": b".TH",
        "man/man1/combload.1.gz": b".TH",
        "man/man8/combd.8.gz": b".TH",
        "bash-completion/completions/combctl": b"complete -F",
        "fish/vendor_completions.d/combctl.fish": b"complete -c combctl",
        "zsh/vendor-completions/_combctl": b"#compdef combctl",
        "doc/comb/third-party-licenses.gz": b"Tokio Contributors",
    }.items():
        content = (root / "usr/share" / name).read_bytes()
        assert text in (gzip.decompress(content) if name.endswith(".gz") else content), name


def test_the_links_of_the_manual_lead_to_packaged_files(root: Path) -> None:
    pages = list((root / "usr/share/doc/comb").rglob("*.md"))
    links = [(page, target) for page in pages for target in re.findall(r"\]\(([^)#:]+)[)#]", page.read_text())]
    assert len(links) > 500
    assert [f"{page.name}: {target}" for page, target in links if not (page.parent / target).is_file()] == []


def test_the_benchmark_needs_only_the_package(root: Path) -> None:
    disk, report = root / "disk", root / "report.html"
    disk.mkdir()
    command = (root / "usr/bin/combload", "bench", disk, "--seconds=0.1", "--loads=drain-10x16", f"--out={report}")
    run("env", "--ignore-environment", f"PATH={disk}", *command)
    assert "Verified" in report.read_text()
    assert not list(disk.iterdir())


def test_an_upgrade_keeps_the_configuration(root: Path) -> None:
    assert (root / "DEBIAN/conffiles").read_text().split() == ["/etc/comb/comb.toml"]


def test_systemd_accepts_the_unit_without_warnings(root: Path) -> None:
    # The unit needs these from the base system.
    (root / UNIT).with_name("sysinit.target").write_text("[Unit]\nDefaultDependencies=no\n")
    (root / "bin").mkdir()
    shutil.copy("/bin/sh", root / "bin")
    assert run("systemd-analyze", "verify", "--man=no", f"--root={root}", root / UNIT) == ""
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", root / UNIT)


def test_the_service_user_is_created_before_the_start(root: Path) -> None:
    script = (root / "DEBIAN/postinst").read_text()
    assert script.index("systemd-sysusers") < script.index("deb-systemd-invoke")
    run("systemd-sysusers", f"--root={root}", "comb.conf")
    assert (root / "etc/passwd").read_text().startswith(directives(root, "User")[0] + ":")


def test_a_purge_deletes_no_data(root: Path) -> None:
    assert not (root / "var").exists(), "dpkg removes what the package owns"
    (root / "var/lib/comb").mkdir(parents=True)
    # Only stubs are on the PATH, so any other command, such as rm, prints an error.
    stubs = root / "stubs"
    stubs.mkdir()
    for name in ("systemctl", "deb-systemd-helper", "deb-systemd-invoke"):
        (stubs / name).symlink_to("/bin/true")
    output = "".join(
        run("env", f"PATH={stubs}", f"DPKG_ROOT={root}", root / "DEBIAN" / script, action)
        for script, action in (("prerm", "remove"), ("postrm", "remove"), ("postrm", "purge"))
    )
    assert output == "comb: keeping the queue data in /var/lib/comb and any keys in /etc/comb\n"
