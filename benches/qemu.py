"""A QEMU that has a volume as its disk and runs no guest system. Its monitor reads and writes in the guest's place."""

import json
import socket
import subprocess
from pathlib import Path
from typing import Self, TextIO

from processes import Json, wait_for


class Qemu:
    """Leaving the context kills it."""

    def __init__(self, monitor: Path, nbd_socket: Path, volume: str, *options: str) -> None:
        disk = {"driver": "raw", "node-name": "top", "file": {
            "driver": "nbd", "server": {"type": "unix", "path": str(nbd_socket)}, "export": volume, "reconnect-delay": 300}}
        self.path = monitor
        self.stream: TextIO | None = None
        self.process = subprocess.Popen(
            ["qemu-system-x86_64", "-accel", "tcg", "-m", "16", "-nodefaults", "-display", "none", "-S",
             "-qmp", f"unix:{monitor},server=on,wait=off", "-blockdev", json.dumps(disk),
             "-device", "virtio-blk-pci,id=disk,drive=top", *options], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        self.path.unlink(missing_ok=True)

    def connect(self) -> None:
        with socket.socket(socket.AF_UNIX) as monitor:
            monitor.settimeout(60)
            wait_for(lambda: monitor.connect_ex(str(self.path)) == 0, "QEMU starts", 30)
            self.stream = monitor.makefile("rw")
        self.execute("qmp_capabilities")

    def send(self, command: str, arguments: dict[str, str] | None = None) -> None:
        print(json.dumps({"execute": command, "arguments": arguments or {}}), file=self.stream, flush=True)

    def execute(self, command: str, arguments: dict[str, str] | None = None) -> Json:
        self.send(command, arguments)
        assert self.stream is not None
        for message in map(json.loads, self.stream):
            if "error" in message:
                raise RuntimeError(f"QEMU refuses {command}: {message['error']['desc']}")
            if "return" in message:
                return message["return"]
        raise RuntimeError(f"QEMU has ended during {command}")

    def write(self) -> None:
        self.execute("human-monitor-command", {"command-line": 'qemu-io -d disk/virtio-backend "write 0 64k"'})

    def has_migrated(self) -> bool:
        return bool(self.execute("query-migrate").get("status") == "completed")

    def migrate(self, target: Self, uri: str) -> None:
        self.execute("migrate", {"uri": uri})
        for qemu in [self, target]:
            wait_for(qemu.has_migrated, "the migration ends", 60)
        target.execute("cont")
