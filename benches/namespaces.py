"""A cluster whose hosts each have a network namespace, and the faults of its hosts and links. It needs root and iproute2."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Self

from processes import Json, run, wait_for

# Packets for this hardware address reach no host, and the sender gets no error.
NOBODY = "02:00:00:00:00:fe"
PORT = 7400
READY_WITHIN = 180
# The exit code of `xsan status` while there are problems.
UNHEALTHY = 3


class Hosts:
    """Hosts are numbered from 1. The witness, if any, is the last. Leaving the context removes all that it has created."""

    def __init__(self, program: Path, directory: Path, count: int, has_witness: bool) -> None:
        self.program, self.dir = program, directory
        self.all = list(range(1, count + has_witness + 1))
        self.serving = self.all[:count]
        self.witness = self.all[-1] if has_witness else None
        self.spaces: list[str] = []
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.shared_memory: set[str] = set()
        self.cuts: set[tuple[int, int]] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for host in list(self.processes):
            self.stop(host, signal.SIGKILL)
        # A daemon leaves these for its successor.
        for path in self.shared_memory:
            Path(path).unlink(missing_ok=True)
            Path(f"{path}.owner").unlink(missing_ok=True)
        for space in self.spaces:
            run("ip", "netns", "del", space)

    def space(self, host: int) -> str:
        """Host 0 is the switch."""
        return f"xsan-bench-{os.getpid()}-{host}"

    def ip(self, host: int, words: str) -> None:
        run("ip", "-n", self.space(host), *words.split())

    def on(self, host: int, *words: str | Path) -> list[str]:
        return ["ip", "netns", "exec", self.space(host), *map(str, words)]

    def form(self, disk_bytes: int) -> None:
        for host in [0, *self.all]:
            run("ip", "netns", "add", self.space(host))
            self.spaces.append(self.space(host))
        self.ip(0, "link add name switch up type bridge")
        for host in self.all:
            self.ip(0, f"link add name p{host} up master switch type veth peer name eth0 netns {self.space(host)}")
            for words in ["link set lo up", f"addr add {address(host)}/24 dev eth0", "link set eth0 up"]:
                self.ip(host, words)
            self.join(host, disk_bytes)

    def join(self, host: int, disk_bytes: int) -> None:
        disk, endpoint = self.dir / f"disk{host}", f"{address(host)}:{PORT}"
        with disk.open("wb") as file:
            file.truncate(disk_bytes)
        command = ["cluster", "init"]
        if host > 1:
            command = ["node", "join", self.xsan(1, "cluster", "token")["token"], "--peer", f"{address(1)}:{PORT}"]
        run(*self.on(host, self.program, *command, "--dir", self.dir / f"h{host}", "--name", f"h{host}", "--host", f"h{host}",
                     "--listen", endpoint, "--address", endpoint, "--device", disk, "--no-start",
                     *(["--witness"] if host == self.witness else [])))
        self.start(host)
        self.wait_for_status(f"h{host} is up", lambda status: sum(node["state"] == "up" for node in status["nodes"]) == host)

    def xsan(self, host: int, *words: str | int) -> Json:
        command: list[str | Path] = [self.program, "--admin", self.dir / f"h{host}/admin.sock", "--output", "json", *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=READY_WITHIN, check=False)
        if done.returncode not in (0, UNHEALTHY if words == ("status",) else 0):
            raise RuntimeError(f"xsan {' '.join(map(str, words))} at h{host}: {' '.join((done.stderr + done.stdout).split()):.400}")
        return json.loads(done.stdout or "null")

    def socket(self, host: int) -> Path:
        return self.dir / f"h{host}/nbd.sock"

    def wait_for_status(self, what: str, holds: Callable[[Json], bool]) -> None:
        reasons: object = None

        def is_so() -> bool:
            nonlocal reasons
            for host, process in self.processes.items():
                if process.poll() is not None:
                    raise ChildProcessError(f"h{host} has ended: {(self.dir / f'h{host}.log').read_text()[-500:]}")
            try:
                status = self.xsan(1, "status")
            except RuntimeError as error:
                reasons = error
                return False
            reasons = status["reasons"]
            return holds(status)
        try:
            wait_for(is_so, what, READY_WITHIN, every=1)
        except RuntimeError as error:
            raise RuntimeError(f"{error}: {reasons}") from error

    def wait_until_healthy(self) -> None:
        voters = 5 if len(self.all) >= 5 else 3
        self.wait_for_status("the cluster is healthy", lambda status: status["health"] == "ok" and voters == sum(
            node["metadata"] in ("leader", "voter") for node in status["nodes"]))

    def by_role(self) -> tuple[int, int, int]:
        """The leader, a host that votes, and the witness or else the last other host."""
        nodes = {int(node["name"][1:]): node["metadata"] for node in self.xsan(1, "status")["nodes"]}
        leader = next(host for host, role in nodes.items() if role == "leader")
        voter = min(host for host, role in nodes.items() if role == "voter")
        return leader, voter, max(host for host in self.all if host not in (leader, voter))

    def start(self, host: int) -> None:
        command = self.on(host, self.program, "node", "run", "--until-stdin-ends", "--config", self.dir / f"h{host}/xsan.toml")
        with (self.dir / f"h{host}.log").open("ab") as log:
            self.processes[host] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)

    def stop(self, host: int, how: signal.Signals) -> None:
        process = self.processes[host]
        if process.poll() is None:
            maps = Path(f"/proc/{process.pid}/maps").read_text(encoding="utf-8")
            self.shared_memory.update(re.findall(r"/dev/shm/xsan-\S+", maps))
            process.send_signal(how)
        process.wait(READY_WITHIN)
        assert process.stdin is not None
        process.stdin.close()
        del self.processes[host]

    def cut(self, source: int, target: int) -> None:
        """The packets of one direction are lost."""
        self.ip(source, f"neigh replace {address(target)} lladdr {NOBODY} dev eth0 nud permanent")
        self.cuts.add((source, target))

    def repair(self) -> None:
        while self.cuts:
            source, target = self.cuts.pop()
            self.ip(source, f"neigh del {address(target)} dev eth0")

    def set_switch(self, is_up: bool) -> None:
        self.ip(0, f"link set switch {'up' if is_up else 'down'}")

    def limit(self, host: int, bits_per_second: int | None) -> None:
        """Limits both directions of a host's link. `None` ends the limit."""
        for space, device in [(0, f"p{host}"), (host, "eth0")]:
            words = f"add dev {device} root tbf rate {bits_per_second}bit burst 32k latency 50ms"
            run(*self.on(space, "tc", "qdisc", *(words if bits_per_second else f"del dev {device} root").split()))


def address(host: int) -> str:
    return f"192.0.2.{host}"
