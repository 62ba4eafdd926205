"""Runs the service of an unpacked package without systemd."""

import os
import re
import signal
import socket
import subprocess
from pathlib import Path

NOBODY = 65534
UNIT = "usr/lib/systemd/system/comb.service"


def run(*command: str | Path) -> str:
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert result.returncode == 0, result.stdout
    return result.stdout


def directives(root: Path, name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", (root / UNIT).read_text(), re.MULTILINE)


class Service:
    """The unit's command, run by an unprivileged user after the secure setup of INSTALL.md."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.process: subprocess.Popen[bytes] | None = None
        self.user, self.group = (NOBODY, NOBODY) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
        self.state = root / "var/lib" / directives(root, "StateDirectory")[0]
        self.state.mkdir(0o700, parents=True)
        os.chown(self.state, self.user, self.group)

        guide = (root / "usr/share/doc/comb/docs/INSTALL.md").read_text()
        setup = guide.split("```sh secure\n")[1].split("```")[0]
        run("sh", "-ec", self.relocate(setup).replace("chgrp comb", f"chgrp {self.group}"))
        configuration = root / "etc/comb/comb.toml"
        configuration.write_text(self.relocate(configuration.read_text()))

        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.port = unused.getsockname()[1]
        self.url = f"https://localhost:{self.port}"
        self.notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notifications.bind(str(root / "notify"))
        self.notifications.settimeout(60)
        os.chown(root / "notify", self.user, self.group)

    def relocate(self, text: str) -> str:
        return re.sub(r"/(etc|usr/bin|var/lib)/comb", lambda path: f"{self.root}{path[0]}", text)

    def token(self, *key: str) -> str:
        claims = ["--subject=shop", "--role=read-write", "--queue=orders.*"]
        return run(self.root / "usr/bin/combctl", "token", *key, *claims).strip()

    def spawn(self, *wrapper: str, **variables: str) -> subprocess.Popen[bytes]:
        self.process = subprocess.Popen(
            [*wrapper, *self.relocate(directives(self.root, "ExecStart")[0]).split()],
            env={"NOTIFY_SOCKET": str(self.root / "notify"), "COMB_PORT": str(self.port), **variables},
            cwd=self.state,
            stdin=subprocess.DEVNULL,
            user=self.user,
            group=self.group,
            extra_groups=[] if os.geteuid() == 0 else None,
        )
        return self.process

    def start(self, *wrapper: str, **variables: str) -> None:
        self.spawn(*wrapper, **variables)
        self.wait_for("READY=1")

    def wait_for(self, event: str) -> None:
        while event not in self.notifications.recv(4096).decode():
            pass

    def reload(self) -> None:
        assert self.process
        self.process.send_signal(signal.SIGHUP)
        self.wait_for("RELOADING=1")
        self.wait_for("READY=1")

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        self.wait_for("STOPPING=1")
        assert self.process.wait() == 0

    def close(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
        self.notifications.close()
