#!/usr/bin/python3
"""Two builds of xsan side by side, in many short turns: what else happens on the machine hits both alike.

See README.md here. Needs only the standard library and fio with the nbd engine.
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
from pathlib import Path

from processes import Launcher, run

VOLUME, SIZE = "versus", "512M"
# What fio does, in which pieces, how many at a time, and how much of it in a turn. Reads come before there is garbage to clean.
JOBS = [("randread", "4k", 1, "8M"), ("randread", "4k", 32, "48M"), ("read", "1m", 8, "128M"), ("randwrite", "4k", 1, "16M"),
        ("randwrite", "4k", 32, "64M"), ("randwrite", "64k", 16, "64M"), ("write", "1m", 8, "128M")]


class Cluster:
    """Six nodes in one process."""

    def __init__(self, program, scratch):
        self.program, self.dir = program, scratch / "cluster"
        self.server = Launcher(program, self.dir)

    def xsan(self, *words):
        return run(self.program, "--admin", self.dir / "admin.sock", *words)

    def socket(self):
        return self.dir / "nbd.sock"


def cpu_micros(cluster):
    fields = Path(f"/proc/{cluster.server.pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1e6 / os.sysconf("SC_CLK_TCK")


def turn(cluster, kind, piece, depth, amount):
    """Requests a second, CPU time of each, and the time within which 99 of 100 were answered."""
    before = cpu_micros(cluster)
    output = run("fio", "--name=turn", "--output-format=json", "--ioengine=nbd", f"--uri=nbd+unix:///{VOLUME}?socket={cluster.socket()}",
                 f"--rw={kind}", f"--bs={piece}", f"--iodepth={depth}", f"--size={SIZE}", f"--io_size={amount}", "--randrepeat=0",
                 "--end_fsync=1")
    told = json.loads(output[output.index("{"):])["jobs"][0][kind.removeprefix("rand")]
    return told["iops"], (cpu_micros(cluster) - before) / told["total_ios"], told["clat_ns"]["percentile"]["99.000000"] / 1e3


def row(clusters, job, rounds):
    samples = {cluster: [] for cluster in clusters}
    for number in range(rounds):
        for cluster in reversed(clusters) if number % 2 else clusters:
            samples[cluster].append(turn(cluster, *job))
    medians = [map(statistics.median, zip(*samples[cluster])) for cluster in clusters]
    cells = [f"{old:,.0f} / {new:,.0f}" for old, new in zip(*medians)]
    # Neighbouring turns meet the same noise, so their ratios vary less than the medians do.
    low, middle, high = statistics.quantiles([new[0] / old[0] for old, new in zip(*samples.values())], n=4)
    return "| {}-{}-qd{} | ".format(*job) + " | ".join(cells) + f" | {middle:.3f} ({low:.2f} to {high:.2f}) |"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the program to compare with")
    parser.add_argument("new", type=Path)
    parser.add_argument("--dir", type=Path, required=True, help="where the clusters lie; their folders there are removed afterwards")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--only", choices=sorted({job[0] for job in JOBS}), help="run only the jobs of this kind")
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error("--rounds must be at least 2")
    with contextlib.ExitStack() as undo:
        clusters = []
        for name, program in (("old", options.old), ("new", options.new)):
            scratch = options.dir / f"xsan-versus-{name}"
            scratch.mkdir(parents=True)
            undo.callback(shutil.rmtree, scratch)
            cluster = Cluster(program.resolve(), scratch)
            undo.callback(cluster.server.stop)
            cluster.xsan("volume", "create", VOLUME, "--size", "4GiB")
            turn(cluster, "write", "1m", 8, SIZE)
            clusters.append(cluster)
        print("| old / new | requests a second | CPU µs each | p99 µs | ratio of the rates (quartiles) |\n|---|--:|--:|--:|--:|")
        for job in (job for job in JOBS if options.only in (None, job[0])):
            print(row(clusters, job, options.rounds), flush=True)


if __name__ == "__main__":
    main()
