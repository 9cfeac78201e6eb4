#!/usr/bin/python3
"""How long running guests pause when a link, a host or the network fails.

Each host is a real daemon in its own network namespace, and has a guest that writes, flushes and verifies. See README.md here.
It needs root, iproute2, QEMU for the row `migration`, and a release build of xsan.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import TypeAlias, TypeVar, TypeVarTuple

from namespaces import Hosts
from processes import BLOCK, GIB, Connection, RequestError, say, wait_for
from qemu import Qemu

MIB = 1 << 20
VOLUME_BYTES = 64 * MIB
JOURNAL_BYTES = 12 * MIB
WITNESS_BITS_PER_SECOND = 8_000_000
REQUEST_EVERY = 0.05
RESUMES_WITHIN = 180
ESHUTDOWN = 108

# name: (heading, hosts, whether there is a witness, options of the pool)
CLUSTERS = {
    "witness": ("Two hosts and a witness", 2, True, ["--replicas", "2"]),
    "three": ("Three hosts", 3, False, ["--ec", "2+1"]),
    "seven": ("Seven hosts", 7, False, ["--ec", "4+2"]),
}
# name: (event, target, unit)
ROWS = {
    "cut": ("A link is cut", 2, "s"),
    "one-way": ("A link loses the packets of one direction", 2, "s"),
    "flapping": ("A link flaps", 2, "s"),
    "killed": ("Another host is killed, the leader included", 1.3, "s"),
    "frozen": ("Another host is frozen, the leader included", 1.3, "s"),
    "planned": ("Planned stop of the other host, witness at 8 Mbit/s", 1, "s"),
    "unplanned": ("The same unplanned, against sending the journals once", 1.3, "times"),
    "outage": ("The whole network is down for {outage:g} s (from its return)", 3, "s"),
    "migration": ("A migration's source quits (until it has ended)", 2, "s"),
    "restart": ("The guest's host is killed, and it starts on another", 5, "s"),
}
NEED_A_WITNESS = {"planned", "unplanned"}

Answer = TypeVar("Answer")
Arguments = TypeVarTuple("Arguments")
Samples: TypeAlias = Iterator[tuple[str, float]]
Results: TypeAlias = dict[str, list[float] | str]


class Guest(threading.Thread):
    """Writes a block, flushes, and reads an earlier block. Like QEMU, it reconnects to its host and repeats the request."""

    def __init__(self, path: Path, volume: str) -> None:
        super().__init__(daemon=True)
        self.path, self.volume = path, volume
        self.connection: Connection | None = None
        self.blocks: dict[int, bytes] = {}
        self.since: float | None = None
        self.error: str | None = None
        self.written_bytes, self.answered, self.longest, self.is_stopped = 0, 0.0, 0.0, False

    def run(self) -> None:
        try:
            while not self.is_stopped:
                self.write(random.randrange(VOLUME_BYTES // BLOCK), 1)
                self.request(Connection.flush)
                block = random.choice(list(self.blocks))
                if self.request(Connection.read, block * BLOCK, BLOCK) != self.blocks[block]:
                    raise RuntimeError("wrong data")
                time.sleep(REQUEST_EVERY)
        except RuntimeError as error:
            self.error = f"the guest of {self.volume}: {error}"
        finally:
            if self.connection:
                with contextlib.suppress(OSError):
                    self.connection.announce_disconnect()
            self.disconnect()

    def write(self, block: int, count: int) -> None:
        data = os.urandom(count * BLOCK)
        self.request(Connection.write, block * BLOCK, data)
        self.blocks.update((block + at, data[at * BLOCK:][:BLOCK]) for at in range(count))
        self.written_bytes += len(data)

    def request(self, method: Callable[[Connection, *Arguments], Answer], *arguments: *Arguments) -> Answer:
        self.since = time.monotonic()
        while not self.is_stopped:
            try:
                self.connection = self.connection or Connection(self.path, None, self.volume)
                answer = method(self.connection, *arguments)
            except OSError as error:
                if isinstance(error, RequestError) and error.errno != ESHUTDOWN:
                    assert error.errno is not None
                    raise RuntimeError(os.strerror(error.errno)) from error
                self.disconnect()
                time.sleep(0.01)
            else:
                self.answered = time.monotonic()
                self.longest, self.since = max(self.longest, self.answered - self.since), None
                return answer
        raise RuntimeError("it was stopped")

    def disconnect(self) -> None:
        if self.connection:
            self.connection.close()
        self.connection = None


def wait_for_answers(guests: list[Guest], after: float) -> None:
    """Returns when each guest has completed a request after that time."""
    def have_answers() -> bool:
        for guest in guests:
            if guest.error:
                raise RuntimeError(guest.error)
        return all(guest.answered > after for guest in guests)
    wait_for(have_answers, "the guests resume", RESUMES_WITHIN, every=0.01)


def longest_pause(guests: list[Guest], event: Callable[[], None]) -> float:
    """The longest request of any guest from the start of the event until all have resumed."""
    for guest in guests:
        guest.longest = 0.0
    event()
    wait_for_answers(guests, time.monotonic())
    return max(guest.longest for guest in guests)


class Bench:
    """Each row is a generator of samples, with what they were taken of. Every sample has new volumes in a healthy cluster."""

    def __init__(self, hosts: Hosts, options: argparse.Namespace) -> None:
        self.hosts, self.options, self.numbers = hosts, options, itertools.count()

    @contextlib.contextmanager
    def volumes(self, count: int) -> Iterator[list[str]]:
        self.hosts.wait_until_healthy()
        names = [f"v{next(self.numbers)}" for _ in range(count)]
        for name in names:
            self.hosts.xsan(1, "volume", "create", name, "--size", VOLUME_BYTES)
        yield names
        self.hosts.wait_until_healthy()
        for name in names:
            self.hosts.xsan(1, "volume", "delete", name, "--now", "--force", "--yes")

    @contextlib.contextmanager
    def guests(self, homes: list[int], journal_bytes: int = 0) -> Iterator[list[Guest]]:
        with self.volumes(len(homes)) as names:
            guests = [Guest(self.hosts.socket(home), name) for home, name in zip(homes, names)]
            try:
                for guest in guests:
                    for block in range(0, journal_bytes // BLOCK, 4):
                        # With gaps, because sequential writes bypass the journal.
                        guest.write(block * 2, 4)
                    guest.start()
                wait_for_answers(guests, time.monotonic() + 1)
                yield guests
            finally:
                for guest in guests:
                    guest.is_stopped = True

    def each_link(self, fault: Callable[[int, int], None]) -> Samples:
        for roles in itertools.combinations(range(3), 2):
            with self.guests(self.hosts.serving) as guests:
                by_role = self.hosts.by_role()
                ends = random.sample([by_role[role] for role in roles], 2)
                yield f"h{ends[0]} to h{ends[1]}, leader h{by_role[0]}", longest_pause(guests, partial(fault, *ends))

    def break_link(self, directions: list[tuple[int, int]], seconds: float) -> None:
        for source, target in directions:
            self.hosts.cut(source, target)
        time.sleep(seconds)
        self.hosts.repair()

    def cut(self) -> Samples:
        return self.each_link(lambda one, other: self.break_link([(one, other), (other, one)], self.options.seconds))

    def one_way(self) -> Samples:
        return self.each_link(lambda one, other: self.break_link([(one, other)], self.options.seconds))

    def flapping(self) -> Samples:
        def flap(one: int, other: int) -> None:
            end = time.monotonic() + 2 * self.options.seconds
            while time.monotonic() < end:
                self.break_link([(one, other), (other, one)], random.uniform(0.3, 4))
                time.sleep(random.uniform(0.3, 2))
        return self.each_link(flap)

    def fail_and_wait(self, fail: Callable[[], None]) -> None:
        fail()
        time.sleep(self.options.seconds)

    def each_host(self, fail: Callable[[int], None], recover: Callable[[int], None]) -> Samples:
        for role, name in enumerate(["the leader", "a voter", "the last node"]):
            self.hosts.wait_until_healthy()
            victim = self.hosts.by_role()[role]
            with self.guests([host for host in self.hosts.serving if host != victim]) as guests:
                pause = longest_pause(guests, partial(self.fail_and_wait, partial(fail, victim)))
                recover(victim)
                yield f"{name}, h{victim}", pause

    def killed(self) -> Samples:
        return self.each_host(lambda host: self.hosts.stop(host, signal.SIGKILL), self.hosts.start)

    def frozen(self) -> Samples:
        return self.each_host(lambda host: self.hosts.processes[host].send_signal(signal.SIGSTOP),
                              lambda host: self.hosts.processes[host].send_signal(signal.SIGCONT))

    def beside_a_slow_witness(self, stop: Callable[[], None]) -> tuple[float, float]:
        """Returns the pause, and the time in which the guest's journal crosses the link once."""
        assert self.hosts.witness is not None
        with self.guests([1], JOURNAL_BYTES) as guests:
            self.hosts.limit(self.hosts.witness, WITNESS_BITS_PER_SECOND)
            crossing = guests[0].written_bytes * 8 / WITNESS_BITS_PER_SECOND
            pause = longest_pause(guests, partial(self.fail_and_wait, stop))
            self.hosts.limit(self.hosts.witness, None)
            self.hosts.start(2)
            self.hosts.xsan(1, "node", "maintenance", "h2", "--end")
        return pause, crossing

    def planned(self) -> Samples:
        def stop() -> None:
            self.hosts.xsan(1, "node", "maintenance", "h2", "--for", "1h")
            self.hosts.stop(2, signal.SIGTERM)
        yield "h2", self.beside_a_slow_witness(stop)[0]

    def unplanned(self) -> Samples:
        pause, crossing = self.beside_a_slow_witness(lambda: self.hosts.stop(2, signal.SIGKILL))
        yield f"{pause:.1f} s against {crossing:.1f} s", pause / crossing

    def outage(self) -> Samples:
        with self.guests(self.hosts.serving) as guests:
            self.hosts.set_switch(False)
            time.sleep(self.options.outage)
            returned = time.monotonic()
            self.hosts.set_switch(True)
            wait_for_answers(guests, returned)
            yield "all guests", time.monotonic() - returned

    def migration(self) -> Samples:
        hosts, uri = self.hosts, f"unix:{self.hosts.dir}/migration"
        with self.volumes(1) as (volume,), Qemu(hosts.dir / "source", hosts.socket(1), volume) as source:
            source.connect()
            source.write()
            hosts.xsan(2, "volume", "attach", volume, "--standby")
            with Qemu(hosts.dir / "target", hosts.socket(2), volume, "-incoming", uri) as target:
                target.connect()
                source.migrate(target, uri)
                target.write()
                if hosts.xsan(2, "volume", "stat", volume)["node"] != "h2":
                    raise RuntimeError("the volume has not followed the migration")
                began = time.monotonic()
                source.send("quit")
                wait_for(lambda: source.process.poll() is not None, "the source ends", 90, every=0.01)
                yield "h1 to h2", time.monotonic() - began

    def restart(self) -> Samples:
        with self.guests([2], JOURNAL_BYTES) as guests:
            def fail_over() -> None:
                guests[0].path = self.hosts.socket(1)
                self.hosts.stop(2, signal.SIGKILL)
            pause = longest_pause(guests, fail_over)
            self.hosts.start(2)
            yield "h2 to h1", pause


def measure(cluster: str, options: argparse.Namespace) -> Results:
    """Returns the samples of each row, or its error. The cluster is formed again after an error."""
    _, count, has_witness, pool = CLUSTERS[cluster]
    rows = [row for row in options.rows if has_witness or row not in NEED_A_WITNESS]
    results: Results = {}
    while rows:
        with tempfile.TemporaryDirectory(prefix="failover-", dir=options.dir) as scratch, \
                Hosts(options.xsan, Path(scratch), count, has_witness) as hosts:
            hosts.form(4 * GIB)
            hosts.xsan(1, "pool", "create", "default", *pool)
            bench = Bench(hosts, options)
            try:
                while rows:
                    row = rows.pop(0)
                    values: list[float] = []
                    results[row] = values
                    for _ in range(options.rounds):
                        for what, value in getattr(bench, row.replace("-", "_"))():
                            say(f"{cluster:8} {row:10} {value:6.2f} {ROWS[row][2]:5}  {what}")
                            values.append(value)
            except (RuntimeError, OSError, subprocess.TimeoutExpired) as error:
                say(f"{cluster:8} {row:10} {error}")
                results[row] = str(error)
    return results


def cell(result: list[float] | str | None, target: float, unit: str) -> str:
    if not isinstance(result, list):
        return "" if result is None else "**error**"
    return f"{max(result):.2f} {unit}" + (", **missed**" if max(result) > target else "")


def report(results: dict[str, Results], options: argparse.Namespace) -> tuple[str, bool]:
    lines = [f"{os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}, Linux {os.uname().release}. The worst sample of each row:", "",
             f"| Event | {' | '.join(CLUSTERS[cluster][0] for cluster in results)} | Target |", "|---|" + "--:|" * (len(results) + 1)]
    for row in options.rows:
        event, target, unit = ROWS[row]
        cells = " | ".join(cell(found.get(row), target, unit) for found in results.values())
        lines.append(f"| {event.format(outage=options.outage)} | {cells} | {target} {unit} |")
    errors = [f"- {cluster}, {row}: {result}" for cluster, found in results.items() for row, result in found.items()
              if isinstance(result, str)]
    return "\n".join([*lines, *(["", *errors] if errors else [])]) + "\n", bool(errors)


def add_some_of(parser: argparse.ArgumentParser, option: str, table: Collection[str]) -> None:
    def parse(text: str) -> list[str]:
        if not set(text.split(",")) <= set(table):
            raise argparse.ArgumentTypeError(f"choose from {','.join(table)}")
        return list(dict.fromkeys(text.split(",")))
    parser.add_argument(option, type=parse, default=list(table), metavar="LIST",
                        help=f"some of {', '.join(table)} (default: all)")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="where the disks are created (default: /var/tmp)")
    parser.add_argument("--xsan", type=Path, default=Path(__file__).resolve().parent.parent / "target/release/xsan",
                        help="the xsan program (default: the release build)")
    add_some_of(parser, "--clusters", CLUSTERS)
    add_some_of(parser, "--rows", ROWS)
    parser.add_argument("--rounds", type=int, default=1, help="how often each row is repeated (default: 1)")
    parser.add_argument("--seconds", type=float, default=8, help="how long a link or a host fails (default: 8)")
    parser.add_argument("--outage", type=float, default=240, help="how long the whole network is down (default: 240 seconds)")
    parser.add_argument("--out", type=Path, help="write PATH.md and PATH.json")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("it creates network namespaces, so run it as root")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    options.xsan, options.dir = options.xsan.resolve(), options.dir.resolve()
    options.dir.mkdir(parents=True, exist_ok=True)
    # Cleans up as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = {cluster: measure(cluster, options) for cluster in options.clusters}
    text, has_errors = report(results, options)
    print(text, end="")
    if options.out:
        options.out.with_suffix(".md").write_text(text, encoding="utf-8")
        options.out.with_suffix(".json").write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    return int(has_errors)


if __name__ == "__main__":
    sys.exit(main())
