#!/usr/bin/python3
"""Whether room in use follows what a guest's file system holds.

`xsan dev` with a small pool, and an ext4 with `discard` on a volume. Files are made and deleted until the pool was written many times over.
See README.md here. Needs root, nbdfuse, e2fsprogs, loop devices and a release build of xsan.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import shutil
import subprocess
import time
from pathlib import Path

from nbd import Cluster, run, say, wait_for

VOLUME, MIB = "files", 1 << 20
NOISE = os.urandom(8 * MIB)
# Room is promised back within a minute.
REST_SECONDS = 60


@contextlib.contextmanager
def mounted(cluster, scratch):
    export, files, pid = scratch / "export", scratch / "files", scratch / "pid"
    export.mkdir()
    files.mkdir()
    with contextlib.ExitStack() as undo:
        uri = f"nbd+unix:///{VOLUME}?socket={cluster.socket()}"
        fuse = undo.enter_context(subprocess.Popen(["nbdfuse", "-C", "1", "-P", pid, export, uri]))
        undo.callback(fuse.terminate)
        wait_for(pid.exists, fuse, "nbdfuse")
        run("mke2fs", "-q", "-t", "ext4", export / "nbd")
        run("mount", "-o", "loop,discard", export / "nbd", files)
        undo.callback(run, "umount", files)
        yield files


def delete_one(kept):
    path, size = kept.pop(random.randrange(len(kept)))
    path.unlink()
    return size


def churn(files, kept_bytes, written_bytes):
    """Files of 16 KiB to 8 MiB. Any of them may be the next to go. Answers those that are left."""
    kept, held, names = [], 0, itertools.count()
    while written_bytes > 0:
        path, size = files / str(next(names)), int(2 ** random.uniform(14, 23))
        with open(path, "wb") as file:
            file.write(NOISE[:size])
            os.fsync(file.fileno())
        kept.append((path, size))
        held, written_bytes = held + size, written_bytes - size
        while held > kept_bytes:
            held -= delete_one(kept)
    return kept


def row(cluster, files, when):
    run("sync", "-f", files)
    time.sleep(REST_SECONDS)
    volume = json.loads(cluster.xsan("volume", "stat", VOLUME, "--output", "json"))
    sizes = shutil.disk_usage(files).used, volume["live_bytes"], volume["stored_bytes"]
    print(f"| {when} | " + " | ".join(f"{size / MIB:,.0f} MiB" for size in sizes) + " |", flush=True)


def measure(cluster, scratch, times):
    usable = json.loads(cluster.xsan("pool", "stat", "default", "--output", "json"))["usable_bytes"]
    cluster.xsan("volume", "create", VOLUME, "--size", f"{usable // MIB}MiB")
    say(f"{times} times {usable // MIB} MiB are written")
    with mounted(cluster, scratch) as files:
        kept = churn(files, usable * 0.6, usable * times)
        print("| a minute after | df | live | stored |\n|---|--:|--:|--:|")
        row(cluster, files, "the last file was written")
        for _ in range(len(kept) // 2):
            delete_one(kept)
        row(cluster, files, "half of them were deleted")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, required=True, help="where the cluster lies; its folder there is removed afterwards")
    parser.add_argument("--program", type=Path, default=Path(__file__).parents[1] / "target/release/xsan")
    parser.add_argument("--times", type=int, default=20, help="how often the pool is written over")
    options = parser.parse_args()
    scratch = options.dir / "xsan-trimming"
    scratch.mkdir(parents=True)
    cluster = Cluster(options.program, scratch, "--device-size", "256MiB")
    try:
        measure(cluster, scratch, options.times)
    finally:
        cluster.stop()
        shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
