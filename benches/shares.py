#!/usr/bin/python3
"""Whether reservations and limits hold while one volume floods the pool.

`xsan dev` with eight volumes. Six guests ask for what is reserved for them, one for more than its limit, and one for all it can get.
That runs without the flood, with it and without reservations, and with both. See README.md here.
Needs only the standard library, fio with the nbd engine, and a release build of xsan.
"""

import argparse
import json
import shutil
from pathlib import Path

from nbd import Cluster, Processes, run, say

# Parts of what is reservable.
RESERVED = {"a": 0.05, "b": 0.05, "c": 0.1, "d": 0.1, "e": 0.2, "f": 0.2}
LIMITED = 0.05
FLOODS = {"4 KiB, 128 at a time": ["--bs=4k", "--iodepth=128"], "1 MiB, 16 at a time": ["--bs=1m", "--iodepth=16"]}
SIZE = "64M"
SAMPLE_MS, WINDOW_MS, RAMP_SECONDS = 100, 2000, 1


def job(cluster, volume, *more):
    node = "n2" if cluster.serving and volume == "flood" else cluster.serving
    return [f"--name={volume}", f"--uri=nbd+unix:///{volume}?socket={cluster.dir / node / 'nbd.sock'}", *more]


def fio(jobs, *more):
    output = run("fio", "--output-format=json", "--thread", "--ioengine=nbd", f"--size={SIZE}", *more, *jobs, timeout=600)
    return {told["jobname"]: told for told in json.loads(output[output.index("{"):])["jobs"]}


def windows(log, seconds):
    """Requests a second in every two seconds, from a log with a line for each."""
    counts = [0] * (seconds * 1000 // SAMPLE_MS)
    for line in log.read_text().splitlines():
        sample = int(line.split(",")[0]) // SAMPLE_MS
        if sample < len(counts):
            counts[sample] += 1
    width = WINDOW_MS // SAMPLE_MS
    return [sum(counts[at:at + width]) * 1000 / WINDOW_MS for at in range(RAMP_SECONDS * 1000 // SAMPLE_MS, len(counts) - width)]


def measure(cluster, rates, limit, flood, seconds):
    logged = lambda volume: ["--rw=randrw", "--bs=4k", "--iodepth=16", f"--write_iops_log={cluster.dir / volume}", "--per_job_logs=0"]
    jobs = job(cluster, "limited", *logged("limited"))
    for volume, rate in rates.items():
        jobs += job(cluster, volume, *logged(volume), f"--rate_iops={rate // 2}")
    if flood:
        # It begins while the others are measured.
        jobs += job(cluster, "flood", "--rw=randwrite", "--size=1G", "--startdelay=3", f"--runtime={seconds - 3}", *flood)
    told = fio(jobs, "--time_based", f"--runtime={seconds}", "--norandommap", "--randrepeat=0")
    logs = {volume: cluster.dir / f"{volume}_iops.log" for volume in [*rates, "limited"]}
    got = {volume: windows(log, seconds) for volume, log in logs.items()}
    for log in logs.values():
        log.unlink()
    p99 = max(told[volume][kind]["clat_ns"]["percentile"]["99.000000"] for volume in rates for kind in ("read", "write")) / 1e6
    least = min(min(got[volume]) / rate for volume, rate in rates.items())
    flooded = f"{told['flood']['write']['bw'] / 1024:.0f} MiB/s" if flood else "-"
    return f"{least:.1%} | {p99:.1f} ms | {max(got['limited']) / limit:.1%} | {flooded}"


def prepare(cluster):
    """Makes the volumes; answers what is reserved for them, and the limit."""
    reservable = json.loads(cluster.xsan("policy", "reservable", "--measure", "--output", "json"))["iops"]
    rates, limit = {volume: int(reservable * part) // 2 * 2 for volume, part in RESERVED.items()}, int(reservable * LIMITED)
    say(f"{reservable} are reservable: {rates}, and a limit of {limit}")
    cluster.xsan("volume", "create", "flood", "--size", "1GiB")
    for volume in [*rates, "limited"]:
        cluster.xsan("policy", "create", volume, "--max-iops", str(limit) if volume == "limited" else "none")
        cluster.xsan("volume", "create", volume, "--size", "1GiB", "--policy", volume)
        fio(job(cluster, volume, "--rw=write", "--bs=1m", "--iodepth=4"))
    return rates, limit


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, required=True, help="where the cluster lies; its folder there is removed afterwards")
    parser.add_argument("--program", type=Path, default=Path(__file__).parents[1] / "target/release/xsan")
    parser.add_argument("--seconds", type=int, default=15, help="of each run")
    parser.add_argument("--processes", action="store_true", help="six processes: the flood is served by another one than the rest")
    options = parser.parse_args()
    scratch = options.dir / "xsan-shares"
    scratch.mkdir(parents=True)
    cluster = (Processes if options.processes else Cluster)(options.program, scratch)
    try:
        rates, limit = prepare(cluster)
        print("| flood | reservations | least of what is asked for | p99 | most of the limit | the flood gets |\n|---|---|--:|--:|--:|--:|")
        for name, flood in {"none": None, **FLOODS}.items():
            for is_reserved in (False, True) if flood else (True,):
                for volume, rate in rates.items():
                    cluster.xsan("policy", "set", volume, "--min-iops", str(rate) if is_reserved else "none")
                print(f"| {name} | {'yes' if is_reserved else 'no'} | {measure(cluster, rates, limit, flood, options.seconds)} |", flush=True)
    finally:
        cluster.stop()
        shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
