#!/usr/bin/python3
"""A volume goes from three copies to rs(4,2) and back, while a guest compares what it reads and processes are killed.

Six real processes. The first third of each way is timed, in the second one the serving node and another one are killed. See README.md here.
Needs only the standard library and a release build of xsan.
"""

import argparse
import os
import random
import shutil
import sys
import threading
import time
from pathlib import Path

from processes import BLOCK, GIB, VOLUME, Cluster, Connection, percentile, wait_for
from rebuild import MIB, NOISE, content, fill, is_back

# Pools, and the bytes that devices have for a byte there.
WAYS = [("default", 1.5), ("copies", 3)]


class Guest(threading.Thread):
    """Writes and reads in turn, a block at a time. When its connection ends it asks again. Any other error ends it."""

    def __init__(self, cluster, size):
        super().__init__(daemon=True)
        self.path, self.blocks = cluster.dir / cluster.serving / "nbd.sock", size // BLOCK
        self.connection, self.written, self.took = None, {}, []
        self.stopped = self.has_ended_well = False

    def expected(self, offset):
        return self.written.get(offset, offset.to_bytes(8, "big") + NOISE)

    def run(self):
        while not self.stopped:
            offset, data = random.randrange(self.blocks) * BLOCK, os.urandom(BLOCK)
            self.ask(lambda: self.connection.write(offset, data))
            self.written[offset] = data
            offset = random.randrange(self.blocks) * BLOCK
            if self.ask(lambda: self.connection.read(offset, BLOCK)) != self.expected(offset):
                raise RuntimeError(f"wrong bytes at {offset}")
            time.sleep(0.002)
        self.connection.close()
        self.has_ended_well = True

    def ask(self, request):
        began = time.monotonic()
        while True:
            try:
                self.connection = self.connection or Connection(self.path, 120)
                answer = request()
                self.took.append((time.monotonic() - began) * 1000)
                return answer
            except OSError as error:
                if error.strerror == "the request failed":
                    raise
                self.connection = None
                time.sleep(0.1)

    def p99(self):
        """Since this was asked last."""
        took, self.took = self.took, []
        return percentile(took, 0.99)


def left(cluster):
    """Bytes that are still in the other pool; `None`: the move is over."""
    move = cluster.status()["volumes"][0]["pool_move"]
    return move and (sys.maxsize if move["left_bytes"] is None else move["left_bytes"])


def used(cluster):
    return sum(node["used"] for node in cluster.status()["nodes"])


def move(cluster, guest, size, pool, overhead):
    guest.p99()
    time.sleep(10)
    quiet, began = guest.p99(), time.monotonic()
    cluster.xsan(cluster.serving, "volume", "set", VOLUME, "--pool", pool)
    # What is left is counted by checkpoints: before the first one it is too little.
    wait_for(lambda: (left(cluster) or 0) >= size * 2 // 3, "the move is counted", 60, every=0.2)
    wait_for(lambda: (left(cluster) or 0) < size * 2 // 3, "a third has moved", 1800, every=3)
    meanwhile = guest.p99()
    for node in (cluster.serving, "n4"):
        cluster.kill(node)
        cluster.start(node)
        wait_for(lambda: is_back(cluster, node), f"{node} is back", 120)
        time.sleep(5)
    wait_for(lambda: left(cluster) is None and cluster.is_whole(), "all has moved", 3600, every=3)
    took = time.monotonic() - began
    wait_for(lambda: used(cluster) < size * overhead * 1.1, "the room is back", 120, every=1)
    print(f"| {pool} | {took:.0f} s | {used(cluster) / size:.2f} | {overhead} | {quiet:.1f} ms | {meanwhile:.1f} ms |", flush=True)


def compare(cluster, guest, size):
    connection = Connection(cluster.dir / cluster.serving / "nbd.sock", 120)
    for offset in range(0, size, 4 * MIB):
        expected = bytearray(content(offset))
        for at in filter(guest.written.__contains__, range(offset, offset + 4 * MIB, BLOCK)):
            expected[at - offset:at - offset + BLOCK] = guest.written[at]
        if connection.read(offset, 4 * MIB) != expected:
            sys.exit(f"wrong bytes at {offset}")
    print(f"every byte is right, with {len(guest.written)} blocks that the guest wrote meanwhile")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir", required=True, type=Path, help="where the cluster lies; its folder there is removed afterwards")
    parser.add_argument("--xsan", type=Path, default=Path(__file__).parents[1] / "target/release/xsan")
    parser.add_argument("--gib", type=int, default=10, help="data in the volume; four times as much room is needed")
    arguments = parser.parse_args()
    scratch, size = arguments.dir.resolve() / "xsan-recoding", arguments.gib * GIB
    scratch.mkdir(parents=True)
    cluster = Cluster(arguments.xsan.resolve(), scratch, max(2, arguments.gib))
    try:
        cluster.xsan("n1", "pool", "create", "copies", "--replicas", "3")
        cluster.xsan("n1", "volume", "create", VOLUME, "--size", f"{arguments.gib}GiB", "--pool", "copies")
        cluster.xsan("n1", "volume", "attach", VOLUME)
        fill(cluster, size)
        guest = Guest(cluster, size)
        guest.start()
        print("| to pool | took | bytes on devices for a byte | by its scheme | guest's p99: quiet | meanwhile |\n|---|--:|--:|--:|--:|--:|")
        for pool, overhead in WAYS:
            move(cluster, guest, size, pool, overhead)
        guest.stopped = True
        guest.join(120)
        if not guest.has_ended_well:
            sys.exit("the guest has failed")
        compare(cluster, guest, size)
    finally:
        cluster.stop()
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
