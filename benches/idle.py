#!/usr/bin/python3
"""What many volumes cost that nobody serves: when a host is lost for good, and when all hosts are restarted.

Four real processes (`xsan dev --processes`), rs(2,1), 64 KiB in each volume. See README.md here.
Needs only the standard library and a release build of xsan.
"""

import argparse
import os
import shutil
import signal
import sys
import time
from pathlib import Path

from processes import Cluster, Connection, say, wait_for
from rebuild import rebuild_of

BYTES = 64 << 10
# A host keeps what it has served until it stops.
SERVED_MAX = 100


def content(name):
    return name.encode().ljust(16) * (BYTES // 16)


def restart(cluster, nodes):
    """In order: they hand their volumes over."""
    for node in nodes:
        os.kill(cluster.pid(node), signal.SIGTERM)
    for node in nodes:
        wait_for(lambda: not (cluster.dir / node / "pid").exists(), f"{node} ends", 120)
    for node in nodes:
        cluster.start(node)
    wait_for(lambda: are_up(cluster), "all are back", 120, every=0.5)


def are_up(cluster):
    try:
        return all(node["state"] == "up" and node["answers"] for node in cluster.status()["nodes"] if node["name"] not in cluster.dead)
    except RuntimeError:
        return False


def visits(cluster, names):
    """A connection to each volume in turn. All are idle afterwards."""
    for first in range(0, len(names), SERVED_MAX):
        for name in names[first:first + SERVED_MAX]:
            connection = Connection(cluster.dir / "n2" / "nbd.sock", 60, name)
            yield name, connection
            connection.close()
        restart(cluster, ["n2"])
        say(f"{min(first + SERVED_MAX, len(names))} of {len(names)} volumes")


def wait_until_whole(cluster):
    def are_whole():
        return all((volume["redundancy"], volume["state"]) == ("whole", "idle") for volume in cluster.status()["volumes"])
    wait_for(are_whole, "all volumes are whole", 3600, every=2)


def lose_a_host(cluster):
    cluster.xsan("n1", "pool", "set", "narrow", "--rebuild-after", "10s")
    cluster.kill("n4")
    wait_for(lambda: rebuild_of(cluster, "n4") == "done", "the rebuild ends", 3600, every=2)


def measure(cluster, what, happen):
    def owners():
        return sum(volume["generation"] for volume in cluster.status()["volumes"])
    before, began = owners(), time.monotonic()
    happen()
    wait_until_whole(cluster)
    print(f"{what}: all are known to be whole after {time.monotonic() - began:.0f} s and {owners() - before} take-overs", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir", required=True, type=Path, help="scratch folder; made and emptied")
    parser.add_argument("--xsan", help="the xsan program (default: the release build)")
    parser.add_argument("--volumes", type=int, default=1000, help="how many")
    arguments = parser.parse_args()
    program = Path(arguments.xsan or Path(__file__).resolve().parent.parent / "target/release/xsan").resolve()
    scratch, names = arguments.dir.resolve() / "idle-bench", [f"vm{number}" for number in range(arguments.volumes)]
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir(parents=True)
    cluster = Cluster(program, scratch, 8, 4)
    try:
        cluster.xsan("n1", "pool", "create", "narrow", "--ec", "2+1")
        cluster.xsan("n1", "pool", "delete", "default", "--yes")
        for name in names:
            cluster.xsan("n1", "volume", "create", name, "--size", "1MiB")
        for name, connection in visits(cluster, names):
            connection.write(0, content(name))
        wait_until_whole(cluster)
        measure(cluster, "all hosts are restarted", lambda: restart(cluster, cluster.nodes))
        measure(cluster, "a host is lost", lambda: lose_a_host(cluster))
        for name, connection in visits(cluster, names):
            if connection.read(0, BYTES) != content(name):
                sys.exit(f"wrong bytes in {name}")
        print("every byte is right")
    finally:
        cluster.stop()
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
