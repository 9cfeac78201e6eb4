#!/usr/bin/python3
"""How long a lost host's data takes to be rebuilt, and what guests notice of it.

Seven real processes (`xsan dev --processes`), rs(4,2), a volume full of data. One node is killed for good. The time until the others have all
that it held stands beside the floor: the bytes that have to be read and written, at the speed of the disk below. A guest reads and writes
4 KiB at a time, before and meanwhile. See README.md here.
Needs only the standard library and a release build of xsan.
"""

import argparse
import json
import mmap
import os
import random
import shutil
import sys
import threading
import time
from pathlib import Path

from processes import BLOCK, GIB, VOLUME, Cluster, Connection, percentile, say, wait_for

MIB = 1 << 20
K, WIDTH = 4, 6
REBUILD_SECONDS = 15
NOISE = os.urandom(BLOCK - 8)


class Guest(threading.Thread):
    """Reads and writes in turn, a block at a time, and notes how long each takes."""

    def __init__(self, cluster, size):
        super().__init__(daemon=True)
        self.connection = Connection(cluster.dir / cluster.serving / "nbd.sock", 60)
        self.blocks, self.data = size // BLOCK, os.urandom(BLOCK)
        self.took = {"read": [], "write": []}
        self.stopped = False

    def run(self):
        while not self.stopped:
            offset = random.randrange(self.blocks) * BLOCK
            self.time("write", lambda: self.connection.write(offset, self.data))
            offset = random.randrange(self.blocks) * BLOCK
            self.time("read", lambda: self.connection.read(offset, BLOCK))
            time.sleep(0.002)

    def time(self, kind, request):
        began = time.monotonic()
        request()
        self.took[kind].append((time.monotonic() - began) * 1000)

    def told(self):
        """What was noted since this was asked last."""
        taken, self.took = self.took, {"read": [], "write": []}
        return taken


def content(offset):
    """The 4 MiB that belong there: each block says where."""
    return b"".join(at.to_bytes(8, "big") + NOISE for at in range(offset, offset + 4 * MIB, BLOCK))


def fill(cluster, size):
    connection, began = Connection(cluster.dir / cluster.serving / "nbd.sock", 120), time.monotonic()
    for offset in range(0, size, 4 * MIB):
        connection.write(offset, content(offset))
    connection.flush()
    connection.close()
    say(f"{size / GIB:g} GiB written in {time.monotonic() - began:.0f} s")


def disk_seconds(folder, read_bytes, write_bytes):
    """How long the disk takes for that, both at the same time, past the kernel's cache."""
    sample = max(write_bytes // 4, 64 * MIB)
    source = folder / "source"
    direct_write(source, sample)
    threads = [threading.Thread(target=direct_write, args=(folder / "target", sample)),
               threading.Thread(target=direct_read, args=(source, sample * read_bytes // write_bytes))]
    began = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return (time.monotonic() - began) * write_bytes / sample


def direct_write(path, size):
    buffer = mmap.mmap(-1, 4 * MIB)
    buffer.write(os.urandom(4 * MIB))
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_DIRECT)
    for _ in range(0, size, 4 * MIB):
        os.write(file, buffer)
    os.fsync(file)
    os.close(file)


def direct_read(path, size):
    buffer = mmap.mmap(-1, 4 * MIB)
    file = os.open(path, os.O_RDONLY | os.O_DIRECT)
    while size > 0:
        found = os.readv(file, [buffer])
        size -= found
        if found < len(buffer):
            os.lseek(file, 0, os.SEEK_SET)
    os.close(file)


class OwnDisks:
    """Each node's process gets a share of the disk below that does not depend on the others: so many bytes a second read, and as many written."""

    GROUPS = Path("/sys/fs/cgroup/blkio")

    def __init__(self, cluster, folder, rate):
        place = os.stat(folder).st_dev
        self.groups = []
        for node in cluster.nodes:
            group = self.GROUPS / f"xsan-rebuild-{os.getpid()}-{node}"
            group.mkdir()
            self.groups.append(group)
            for kind in ("read", "write"):
                (group / f"blkio.throttle.{kind}_bps_device").write_text(f"{os.major(place)}:{os.minor(place)} {rate}\n", encoding="ascii")
            (group / "cgroup.procs").write_text(str(cluster.pid(node)), encoding="ascii")

    def remove(self):
        """After the processes have ended."""
        for group in self.groups:
            group.rmdir()


def rebuild_of(cluster, name):
    node = next(node for node in cluster.status()["nodes"] if node["name"] == name)
    return node["rebuild"] and node["rebuild"]["state"]


def measure(cluster, scratch, size, alone, rate):
    guest = Guest(cluster, size)
    guest.stopped = alone
    guest.start()
    time.sleep(1 if alone else 15)
    quiet = guest.told()
    status = cluster.status()
    victim = next(node for node in status["nodes"] if node["name"] != cluster.serving and node["metadata"] != "leader")
    name, held = victim["name"], victim["used"]
    cluster.kill(name)
    time.sleep(4)
    guest.told()
    time.sleep(REBUILD_SECONDS - 5)
    away = guest.told()
    wait_for(lambda: rebuild_of(cluster, name) == "runs", "the rebuild begins", 60)
    began = time.monotonic()
    guest.told()
    # Each look is a process, and work for all nodes: guests would notice that more than the rebuild.
    wait_for(lambda: rebuild_of(cluster, name) == "done", "the rebuild ends", 3600, every=0.5 if alone else 3)
    took, meanwhile = time.monotonic() - began, guest.told()
    guest.stopped = True
    guest.join(60)
    survivors = len(cluster.nodes) - 1
    floor = held * K / survivors / rate if rate else disk_seconds(scratch, held * K, held)
    return {"held_bytes": held, "seconds": took, "floor_seconds": floor, "quiet_ms": quiet, "away_ms": away, "meanwhile_ms": meanwhile}


def holes(cluster):
    """Segments that are known to miss parts."""
    engine = cluster.status()["volumes"][0]["engine"]
    return engine and engine["segments_with_holes"]


def is_back(cluster, node):
    try:
        cluster.xsan(node, "node", "list")
        cluster.xsan(cluster.serving, "volume", "attach", VOLUME)
        return True
    except RuntimeError:
        return False


def shards(cluster, survivors):
    """How many they have; 0 unless all of them answer."""
    nodes = [node for node in cluster.status()["nodes"] if node["name"] in survivors]
    return sum(node["shards"] for node in nodes) if all(node["answers"] for node in nodes) else 0


def progress(cluster):
    jobs = [job for job in cluster.status()["jobs"] if job["job"] == "rebuild"]
    return "; ".join("{done_bytes} of {total_bytes} bytes, {eta_seconds} s left".format(**job) for job in jobs)


def rebuild_under_kills(cluster, size, kills):
    """Kills the survivors in turn while they rebuild. Afterwards the volume has to be right without two more of them."""
    *survivors, lost = cluster.nodes
    cluster.kill(lost)
    wait_for(lambda: rebuild_of(cluster, lost) == "runs" and holes(cluster), "the rebuild begins", 120)
    before = shards(cluster, survivors)
    for number in range(kills):
        node = survivors[number % len(survivors)]
        wait_for(lambda: shards(cluster, survivors) > before, "more is rebuilt (if all is: take more --gib)", 120, every=0.2)
        before = max(before, shards(cluster, survivors))
        say(f"{number + 1:>3}: {node} is killed at {before} shards; {progress(cluster)}")
        cluster.kill(node)
        cluster.start(node)
        wait_for(lambda: is_back(cluster, node), f"{node} is back", 120)
    wait_for(lambda: rebuild_of(cluster, lost) == "done" and holes(cluster) == 0, "the rebuild ends", 3600, every=1)
    for node in survivors[-2:]:
        cluster.kill(node)
    connection = Connection(cluster.dir / cluster.serving / "nbd.sock", 120)
    for offset in range(0, size, 4 * MIB):
        if connection.read(offset, 4 * MIB) != content(offset):
            sys.exit(f"wrong bytes at {offset}")
    print(f"rebuilt through {kills} kills; every byte is right without two more nodes")


def report(found, gib, rate):
    held, took, floor = found["held_bytes"], found["seconds"], found["floor_seconds"]
    disks = f"{rate // MIB} MiB/s of the disk for each node" if rate else "all devices on one disk"
    lines = ["# Rebuild", "",
             f"{time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime())}; {os.cpu_count()} CPUs for seven nodes and the guest, {disks}, "
             f"Linux {os.uname().release}; rs(4,2), {gib:g} GiB of data.", "",
             f"{held / GIB:.2f} GiB rebuilt in {took:.1f} s; the disks alone need {floor:.1f} s to read {K} times that and to write it: "
             f"{took / floor:.1f} times the floor.", "",
             "| a guest's 4 KiB | quiet p50 | p99 | host away p50 | p99 | meanwhile p50 | p99 | p99 wanted |", "|---|--:|--:|--:|--:|--:|--:|--:|"]
    for kind in ("read", "write"):
        times = [found[when][kind] for when in ("quiet_ms", "away_ms", "meanwhile_ms")]
        numbers = [percentile(values, part) or 0 for values in times for part in (0.5, 0.99)]
        lines.append(f"| {kind} | " + " | ".join(f"{number:.2f} ms" for number in numbers) + f" | <= {2 * numbers[1]:.2f} ms |")
    return "\n".join(lines) + "\n"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir", required=True, type=Path, help="scratch folder; made and emptied")
    parser.add_argument("--xsan", help="the xsan program (default: the release build)")
    parser.add_argument("--gib", type=int, default=10, help="data in the volume")
    parser.add_argument("--alone", action="store_true", help="without a guest")
    parser.add_argument("--kills", type=int, default=0, help="time nothing: kill so many processes meanwhile, and compare all data")
    parser.add_argument("--disk-mib", type=int, default=0,
                        help="MiB a second that each node may read, and write, as if it had a disk of its own (needs root and the blkio controller of cgroup v1)")
    parser.add_argument("--out", type=Path, help="write PATH.md and PATH.json")
    arguments = parser.parse_args()
    program = Path(arguments.xsan or Path(__file__).resolve().parent.parent / "target/release/xsan").resolve()
    scratch, size = arguments.dir.resolve() / "rebuild-bench", arguments.gib * GIB
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir(parents=True)
    if shutil.disk_usage(scratch).free < size * 3 + 10 * GIB:
        sys.exit(f"{scratch} needs {size * 3 / GIB + 10:.0f} GiB of room")
    cluster = Cluster(program, scratch, max(2, arguments.gib * WIDTH // K // 3), WIDTH + 1)
    disks, rate = None, arguments.disk_mib * MIB
    try:
        cluster.xsan("n1", "pool", "set", "default", "--rebuild-after", f"{REBUILD_SECONDS}s")
        cluster.xsan("n1", "volume", "create", VOLUME, "--size", f"{arguments.gib}GiB")
        cluster.xsan("n1", "volume", "attach", VOLUME)
        fill(cluster, size)
        wait_for(cluster.is_whole, "the volume is whole", 120)
        if arguments.kills:
            rebuild_under_kills(cluster, size, arguments.kills)
            return
        disks = OwnDisks(cluster, scratch, rate) if rate else None
        found = measure(cluster, scratch, size, arguments.alone, rate)
        text = report(found, arguments.gib, rate)
        print(text)
        if arguments.out:
            arguments.out.with_suffix(".md").write_text(text, encoding="utf-8")
            arguments.out.with_suffix(".json").write_text(json.dumps(found) + "\n", encoding="utf-8")
    finally:
        cluster.stop()
        if disks:
            disks.remove()
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
