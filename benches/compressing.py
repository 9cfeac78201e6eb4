#!/usr/bin/python3
"""What compression saves and costs.

`xsan dev`, and volumes with and without a policy that compresses, in turns. See README.md here.
Needs only the standard library, fio with the nbd engine, and a release build of xsan.
"""

import argparse
import json
import shutil
import statistics
from pathlib import Path

from nbd import Cluster, run

DATA = {"noise": ["--refill_buffers"], "half zeroes": ["--buffer_compress_percentage=50", "--refill_buffers"]}
JOBS = {
    "write 1 MiB": ["--rw=write", "--bs=1m", "--iodepth=8"],
    "read 1 MiB": ["--rw=read", "--bs=1m", "--iodepth=8"],
    "read 4 KiB": ["--rw=randread", "--bs=4k", "--iodepth=32", "--io_size=128M"],
    "write 4 KiB": ["--rw=randwrite", "--bs=4k", "--iodepth=32", "--io_size=128M"],
}
SIZE = "512M"


def measure(cluster, policy, data):
    """MiB a second of each job on a new volume, and what it stores of its data."""
    cluster.xsan("volume", "create", "bench", "--size", f"{SIZE}iB", "--policy", policy)
    got = {}
    for name, job in JOBS.items():
        uri = f"--uri=nbd+unix:///bench?socket={cluster.socket()}"
        output = run("fio", "--output-format=json", "--name=job", "--ioengine=nbd", uri, f"--size={SIZE}", *job, *data, timeout=600)
        told = json.loads(output[output.index("{"):])["jobs"][0]
        got[name] = (told["read"]["bw"] + told["write"]["bw"]) / 1024
        if name == "read 4 KiB":
            volume = json.loads(cluster.xsan("volume", "stat", "bench", "--output", "json"))
            got["stored"] = volume["stored_bytes"] / volume["live_bytes"]
    cluster.xsan("volume", "delete", "bench", "--now", "--yes")
    return got


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, required=True, help="where the cluster lies; its folder there is removed afterwards")
    parser.add_argument("--program", type=Path, default=Path(__file__).parents[1] / "target/release/xsan")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    scratch = options.dir / "xsan-compression"
    scratch.mkdir(parents=True)
    cluster = Cluster(options.program, scratch)
    try:
        cluster.xsan("policy", "create", "plain", "--no-compress")
        cluster.xsan("policy", "create", "small", "--compress")
        print("| data | | without | with | ratio: median (least to most) |\n|---|---|--:|--:|--:|")
        for name, data in DATA.items():
            # Each goes first in every other round.
            orders = [("plain", "small")[:: 1 if turn % 2 else -1] for turn in range(options.rounds)]
            rounds = [{policy: measure(cluster, policy, data) for policy in order} for order in orders]
            for figure in rounds[0]["plain"]:
                without, with_it = ([one[policy][figure] for one in rounds] for policy in ("plain", "small"))
                ratios = [b / a for a, b in zip(without, with_it)]
                shown = (f"{statistics.median(values):{'.2f' if figure == 'stored' else '.0f'}}" for values in (without, with_it))
                spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
                print(f"| {name} | {figure} | {' | '.join(shown)} | {spread} |", flush=True)
    finally:
        cluster.stop()
        shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
