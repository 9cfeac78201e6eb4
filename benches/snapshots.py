#!/usr/bin/python3
"""What snapshots cost a busy volume: its longest pause, its speed, and the same when it has a thousand of them.

`xsan dev`, and a volume of 1 TiB that gets 4 KiB writes all over it. Runs with and without new snapshots take turns, so that what else
happens on the machine hits both alike. See README.md here.
Needs only the standard library, fio with the nbd engine, and a release build of xsan.
"""

import argparse
import itertools
import json
import shutil
import statistics
import threading
import time
from pathlib import Path

from nbd import Cluster, run, say

VOLUME, TIB = "busy", 1 << 40


class Snapshots(threading.Thread):
    """Makes one after the other, with a pause between them, until it is stopped or has made `count`."""

    numbers = itertools.count(1)

    def __init__(self, cluster, pause, count=None):
        super().__init__()
        self.cluster, self.pause, self.count = cluster, pause, count
        self.took, self.ended = [], threading.Event()

    def run(self):
        while len(self.took) != self.count and not self.ended.wait(self.pause):
            began = time.monotonic()
            self.cluster.xsan("snapshot", "create", VOLUME, "--name", f"s{next(self.numbers)}")
            self.took.append((time.monotonic() - began) * 1000)

    def stop(self):
        self.ended.set()
        self.join()


def allocate(cluster, size):
    for device in (path for path in cluster.dir.rglob("*") if path.stat().st_size == size):
        run("fallocate", "--length", str(size), device)


def load(cluster, seconds):
    """Writes for so long: how many a second, and the longest time that one of them took."""
    uri = f"--uri=nbd+unix:///{VOLUME}?socket={cluster.socket()}"
    output = run("fio", "--name=load", "--output-format=json", "--thread", "--ioengine=nbd", uri, "--rw=randwrite", "--bs=4k",
                 "--iodepth=16", f"--size={TIB}", "--norandommap", "--randrepeat=0", "--time_based", f"--runtime={seconds}",
                 timeout=seconds + 300)
    part = json.loads(output[output.index("{"):])["jobs"][0]["write"]
    return {"iops": part["iops"], "longest_ms": part["clat_ns"]["max"] / 1e6}


def in_turns(cluster, options):
    samples = {"none": [], "one every 2 s": []}
    for _ in range(options.rounds):
        samples["none"].append(load(cluster, options.seconds))
        maker = Snapshots(cluster, 2)
        maker.start()
        samples["one every 2 s"].append(load(cluster, options.seconds))
        maker.stop()
        samples["one every 2 s"][-1]["took_ms"] = maker.took
    return samples


def many(cluster, options):
    """Makes so many while the volume is written to, then measures again."""
    maker = Snapshots(cluster, 0, options.many)
    began = time.monotonic()
    maker.start()
    while maker.is_alive():
        load(cluster, 5)
    made = time.monotonic() - began
    began = time.monotonic()
    listed = len(json.loads(cluster.xsan("snapshot", "list", VOLUME, "--output", "json")))
    listing = (time.monotonic() - began) * 1000
    return {"there": listed, "made_seconds": made, "list_ms": listing, "load": [load(cluster, options.seconds) for _ in range(options.rounds)]}


def row(name, samples):
    iops = statistics.median(sample["iops"] for sample in samples)
    longest = sorted(sample["longest_ms"] for sample in samples)
    return f"| {name} | {iops:,.0f} | {statistics.median(longest):.1f} ms | {longest[-1]:.1f} ms |"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, required=True, help="where the cluster lies; its folder there is removed afterwards")
    parser.add_argument("--program", type=Path, default=Path(__file__).parents[1] / "target/release/xsan")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=10, help="of each run")
    parser.add_argument("--many", type=int, default=1000)
    parser.add_argument("--allocated-mib", type=int,
                        help="devices of this size, allocated before: in memory the kernel takes longer to find pages than any snapshot")
    options = parser.parse_args()
    scratch = options.dir / "xsan-snapshots"
    scratch.mkdir(parents=True)
    size = ["--device-size", f"{options.allocated_mib}MiB"] if options.allocated_mib else []
    cluster = Cluster(options.program, scratch, *size)
    try:
        if options.allocated_mib:
            allocate(cluster, options.allocated_mib << 20)
        cluster.xsan("volume", "create", VOLUME, "--size", "1TiB")
        load(cluster, options.seconds)
        results = in_turns(cluster, options)
        say(json.dumps(results))
        crowd = many(cluster, options)
        say(json.dumps(crowd))
    finally:
        cluster.stop()
        shutil.rmtree(scratch)
    print("| new snapshots | writes a second | longest write: median | of all runs |\n|---|--:|--:|--:|")
    for name, samples in results.items():
        print(row(name, samples))
    print(row(f"none, {crowd['there']} are kept", crowd["load"]))
    took = [took for sample in results["one every 2 s"] for took in sample["took_ms"]]
    print(f"\nA snapshot took {statistics.median(took):.0f} ms. {options.many} in a row took {crowd['made_seconds']:.0f} s; "
          f"they are listed in {crowd['list_ms']:.0f} ms.")


if __name__ == "__main__":
    main()
