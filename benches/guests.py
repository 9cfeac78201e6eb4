#!/usr/bin/python3
"""A real Linux guest goes on while hosts fail, its volume moves, and it migrates itself.

Six real processes (`xsan dev --processes`), rs(4,2), QEMU, Debian's kernel, and a guest that checks what it reads (`guest/main.rs`). See README.md
here. Needs only the standard library, qemu-system-x86 and qemu-utils, e2fsprogs, rustc, apt for the kernel, and a build of xsan.
"""

import argparse
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from processes import Cluster, percentile, say, wait_for

VOLUME = "vm1"
MIB = 1 << 20
MODULES = ["virtio/virtio_ring.ko", "virtio/virtio.ko", "virtio/virtio_pci_legacy_dev.ko", "virtio/virtio_pci_modern_dev.ko", "virtio/virtio_pci.ko",
           "block/virtio_blk.ko"]
SYNCED_WITHIN = 120


class Image:
    """Kernel and first process of the guests."""

    def __init__(self, scratch):
        self.scratch = scratch
        depends = subprocess.run(["apt-cache", "depends", "linux-image-cloud-amd64"], capture_output=True, text=True, check=True).stdout
        package = next(word for word in depends.split() if word.startswith("linux-image-") and word != "linux-image-cloud-amd64")
        subprocess.run(["apt-get", "download", package], cwd=scratch, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
        subprocess.run(["dpkg", "-x", next(scratch.glob("linux-image-*.deb")), scratch / "kernel"], check=True)
        self.kernel = next((scratch / "kernel/boot").glob("vmlinuz-*"))
        self.program, self.first = scratch / "init", scratch / "first.cpio"
        source = Path(__file__).resolve().parent / "guest/main.rs"
        subprocess.run(["rustc", "--edition", "2024", "-O", "-C", "target-feature=+crt-static", "-C", "strip=symbols", "-o", self.program, source], check=True)
        self.first.write_bytes(self.archive())

    def archive(self):
        """The first root file system, in the kernel's format (newc)."""
        drivers = next((self.scratch / "kernel/lib/modules").iterdir()) / "kernel/drivers"
        files = {"init": self.program.read_bytes(), "modules": "\n".join(f"/{Path(name).name}" for name in MODULES).encode()}
        files |= {Path(name).name: (drivers / name).read_bytes() for name in MODULES}
        entries = [("disk", 0o40755, b""), *((name, 0o100755, data) for name, data in files.items()), ("TRAILER!!!", 0, b"")]
        return b"".join(self.entry(*entry) for entry in entries)

    @staticmethod
    def entry(name, mode, data):
        fields = [0, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name) + 1, 0]
        head = b"070701" + b"".join(b"%08x" % field for field in fields) + name.encode() + b"\0"
        return head + b"\0" * (-len(head) % 4) + data + b"\0" * (-len(data) % 4)

    def file_system(self, size):
        """A root file system for the volume."""
        root, disk = self.scratch / "root", self.scratch / "root.img"
        for folder in ("files", "proc", "dev"):
            (root / folder).mkdir(parents=True, exist_ok=True)
        shutil.copy(self.program, root / "init")
        subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", root, disk, f"{size // MIB}M"], check=True)
        return disk


def server(cluster, node):
    return {"type": "unix", "path": str(cluster.dir / node / "nbd.sock")}


class Guest:
    """A QEMU process whose disk is the volume, at a node's gateway."""

    def __init__(self, cluster, image, node, words, incoming=False):
        Guest.made = getattr(Guest, "made", 0) + 1
        self.node, self.place = node, image.scratch / f"guest{Guest.made}"
        self.place.mkdir()
        self.incoming = self.place / "incoming"
        self.lines, self.heard = [], threading.Condition()
        disk = {"driver": "nbd", "node-name": "d0", "server": server(cluster, node), "export": VOLUME,
                "reconnect-delay": 300, "cache": {"direct": True, "no-flush": False}, "discard": "unmap"}
        command = ["qemu-system-x86_64", "-machine", "pc,accel=tcg", "-cpu", "max", "-m", "192", "-display", "none", "-nodefaults", "-no-user-config",
                   "-no-reboot", "-kernel", image.kernel, "-initrd", image.first, "-append", f"console=ttyS0 quiet panic=-1 {words}",
                   "-blockdev", json.dumps(disk), "-device", "virtio-blk-pci,drive=d0", "-serial", "stdio", "-qmp", f"unix:{self.place}/qmp,server=on,wait=off"]
        command += ["-incoming", f"unix:{self.incoming}"] if incoming else []
        self.errors = open(self.place / "qemu.log", "w", encoding="utf-8")
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self.errors, text=True, errors="replace")
        self.listener = threading.Thread(target=self.listen, daemon=True)
        self.listener.start()
        wait_for(lambda: self.process.poll() is not None or (self.place / "qmp").exists(), "QEMU's monitor", 60)
        if self.process.poll() is not None:
            raise RuntimeError(f"QEMU ended: {(self.place / 'qemu.log').read_text(encoding='utf-8')}")
        self.monitor = socket.socket(socket.AF_UNIX)
        self.monitor.connect(str(self.place / "qmp"))
        self.answers = self.monitor.makefile("r", encoding="utf-8")
        self.answers.readline()
        self.ask("qmp_capabilities")

    def listen(self):
        for line in self.process.stdout:
            with self.heard:
                self.lines.append((time.monotonic(), line.split()))
                self.heard.notify_all()

    def ask(self, command, **arguments):
        self.monitor.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
        while True:
            answer = json.loads(self.answers.readline())
            if "error" in answer:
                raise RuntimeError(f"{command}: {answer['error']['desc']}")
            if "return" in answer:
                return answer["return"]

    def said(self, word, since=0.0):
        """Lines that begin with this word, and when they came."""
        return [(when, rest) for when, (first, *rest) in [(when, line or [""]) for when, line in list(self.lines)] if first == word and when >= since]

    def await_line(self, word, limit, since=0.0):
        end = time.monotonic() + limit
        with self.heard:
            while not self.said(word, since):
                self.heard.wait(1)
                if self.process.poll() is not None or time.monotonic() > end:
                    raise RuntimeError(f"the guest did not say \"{word}\" within {limit} s: {[' '.join(line) for _, line in self.lines[-8:]]}")
            return self.said(word, since)[-1]

    def end(self):
        """As if its power was cut."""
        self.process.kill()
        self.process.wait()
        self.listener.join()
        self.errors.close()


class Rounds:
    """The guest stays where it is, and something happens to hosts."""

    def __init__(self, cluster, image):
        self.cluster = cluster
        self.guest = Guest(cluster, image, cluster.serving, "what=blocks")
        self.guest.await_line("went", SYNCED_WITHIN)

    def run(self, kind):
        """How long the guest waited at most, in ms."""
        wait_for(self.cluster.is_whole, "the volume is whole", 300)
        # What came before this belongs to the round before.
        since = self.guest.await_line("went", 60, time.monotonic() + 0.2)[0]
        getattr(self, kind)()
        # It goes on when a request is answered that was sent after all that.
        wait_for(lambda: self.cluster.is_whole() and self.goes_on(), "the guest goes on", 300)
        lines = [[int(number) for number in line] for _, line in self.guest.said("went", since)]
        if lines[-1][1:3] != [0, 0]:
            raise RuntimeError(f"the guest saw errors or wrong data: {lines[-1]}")
        return max(line[3] for line in lines)

    def goes_on(self):
        now = time.monotonic()
        lines = [int(line[0]) for _, line in self.guest.said("went", now - 1)]
        return len(lines) > 3 and all(after > before for before, after in zip(lines, lines[1:]))

    def other_node(self):
        return random.choice([node for node in self.cluster.nodes if node != self.cluster.serving])

    def end_process(self, node, number):
        pid = self.cluster.pid(node)
        self.cluster.dead.add(node)
        os.kill(pid, number)
        wait_for(lambda: not Path(f"/proc/{pid}/stat").exists() or Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z",
                 "the process ends", 60)

    def restarted(self):
        self.end_process(self.cluster.serving, signal.SIGTERM)
        self.cluster.start(self.cluster.serving)

    def killed(self):
        self.end_process(self.cluster.serving, signal.SIGKILL)
        self.cluster.start(self.cluster.serving)

    def storage_lost(self):
        node = self.other_node()
        self.end_process(node, signal.SIGKILL)
        time.sleep(8)
        self.cluster.start(node)

    def moved(self):
        self.cluster.xsan(self.other_node(), "volume", "attach", VOLUME)


class Migrations:
    """The guest migrates between hosts, with its root on the volume. Now and then the source's host dies in the middle, or it is cancelled."""

    def __init__(self, cluster, image):
        self.cluster, self.image, self.synced = cluster, image, 0
        self.guest = self.boot(cluster.serving)

    def boot(self, node):
        guest = Guest(self.cluster, self.image, node, f"what=files synced={self.synced}")
        guest.await_line("whole", SYNCED_WITHIN)
        guest.await_line("synced", SYNCED_WITHIN)
        self.check(guest)
        return guest

    def check(self, guest):
        lost = guest.said("lost")
        if lost:
            raise RuntimeError(f"files that were synced are gone or wrong: {lost[:5]}")
        self.synced = max([self.synced, *(int(line[0]) for _, line in guest.said("synced"))])

    def begin(self, target_node):
        self.cluster.xsan(target_node, "volume", "attach", VOLUME, "--standby")
        target = Guest(self.cluster, self.image, target_node, "", incoming=True)
        self.guest.ask("migrate-set-parameters", **{"max-bandwidth": 60 * MIB})
        self.guest.ask("migrate", uri=f"unix:{target.incoming}")
        return target

    def state(self):
        return self.guest.ask("query-migrate").get("status")

    def migrated(self):
        """Answers how long the guest said nothing."""
        target = self.begin(random.choice([node for node in self.cluster.nodes if node != self.guest.node]))
        wait_for(lambda: self.state() in ("completed", "failed"), "the migration", 120)
        if self.state() != "completed":
            raise RuntimeError("the migration failed")
        target.await_line("synced", SYNCED_WITHIN)
        time.sleep(1)
        self.guest.end()
        times = [when for when, _ in self.guest.said("synced") + target.said("synced")]
        self.check(self.guest)
        self.check(target)
        self.guest, self.cluster.serving = target, target.node
        return max(after - before for before, after in zip(times, times[1:])) * 1000

    def cancelled(self):
        target = self.begin(random.choice([node for node in self.cluster.nodes if node != self.guest.node]))
        time.sleep(random.random())
        began = time.monotonic()
        self.guest.ask("migrate_cancel")
        wait_for(lambda: self.state() in ("cancelled", "completed"), "it is cancelled", 60)
        target.end()
        self.guest.await_line("synced", SYNCED_WITHIN, began + 0.5)
        return (self.guest.said("synced", began + 0.5)[0][0] - began) * 1000

    def source_killed(self):
        """The source's host dies with the guest in it: it boots on another one. Answers how long that takes."""
        source, target = self.guest.node, self.begin(random.choice([node for node in self.cluster.nodes if node != self.guest.node]))
        time.sleep(random.random() * 2)
        began = time.monotonic()
        self.cluster.kill(source)
        self.guest.end()
        self.check(self.guest)
        target.end()
        self.check(target)
        self.cluster.serving = target.node
        self.guest = self.boot(target.node)
        self.cluster.start(source)
        return (self.guest.said("whole")[0][0] - began) * 1000

    def power_cut(self):
        """All hosts and the guest at once."""
        node, began = self.guest.node, time.monotonic()
        for name in self.cluster.nodes:
            self.cluster.kill(name)
        self.guest.end()
        self.check(self.guest)
        for name in self.cluster.nodes:
            self.cluster.start(name)
        wait_for(self.cluster.is_up, "the cluster is up", 120)
        self.guest = self.boot(node)
        return (self.guest.said("whole")[0][0] - began) * 1000

    def run(self, kind):
        wait_for(self.cluster.is_whole, "the volume is whole", 300)
        return getattr(self, kind)()


KINDS = {
    Rounds: {"restarted": "the daemon of its host is restarted", "killed": "the same by SIGKILL", "storage_lost": "another host is lost for 8 s",
             "moved": "`volume attach` at another host, and nobody uses it there"},
    Migrations: {"migrated": "live migration to another host", "cancelled": "the same, cancelled", "source_killed": "the source's host dies during it",
                 "power_cut": "all hosts are killed, and the guest"},
}


def prepare(cluster, image, way):
    """A new volume, with a root file system for those that need one."""
    cluster.xsan("n1", "volume", "create", VOLUME, "--size", "512MiB")
    cluster.serving = "n1"
    if way is Migrations:
        uri = f"nbd+unix:///{VOLUME}?socket={cluster.dir}/n1/nbd.sock"
        subprocess.run(["qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", image.file_system(512 * MIB), uri], check=True)


def check_file_system(cluster, image):
    uri = f"nbd+unix:///{VOLUME}?socket={cluster.dir}/{cluster.serving}/nbd.sock"
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "raw", uri, image.scratch / "last.img"], check=True)
    # The first run does what the kernel does when it mounts the disk again: it replays the journal.
    subprocess.run(["e2fsck", "-p", image.scratch / "last.img"], stdout=subprocess.DEVNULL, check=True)
    subprocess.run(["e2fsck", "-fn", image.scratch / "last.img"], stdout=subprocess.DEVNULL, check=True)


def main():
    names = [kind for kinds in KINDS.values() for kind in kinds]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir", required=True, type=Path, help="scratch folder; made and emptied")
    parser.add_argument("--xsan", help="the xsan program (default: the release build)")
    parser.add_argument("--rounds", type=int, default=20, help="of each kind")
    parser.add_argument("--kinds", nargs="+", choices=names, default=names)
    arguments = parser.parse_args()
    program = Path(arguments.xsan or Path(__file__).resolve().parent.parent / "target/release/xsan").resolve()
    scratch = arguments.dir.resolve() / "guests-bench"
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir(parents=True)
    image = Image(scratch)
    cluster, found = Cluster(program, scratch, 2), {}
    try:
        for way, kinds in KINDS.items():
            chosen = [kind for kind in kinds if kind in arguments.kinds]
            if not chosen:
                continue
            prepare(cluster, image, way)
            rounds = way(cluster, image)
            try:
                for number in range(arguments.rounds):
                    for kind in chosen:
                        found.setdefault(kind, []).append(rounds.run(kind))
                        say(f"{number + 1:>3} {kind:<14} {found[kind][-1]:>7.0f} ms")
            finally:
                rounds.guest.end()
            if way is Migrations:
                check_file_system(cluster, image)
            cluster.xsan(cluster.serving, "volume", "delete", VOLUME, "--yes", "--now")
    finally:
        cluster.stop()
        for kind, times in found.items():
            text = next(kinds[kind] for kinds in KINDS.values() if kind in kinds)
            print(f"| {text} | {len(times)} | {percentile(times, 0.5) / 1000:.1f} s | {max(times) / 1000:.1f} s |")
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
