#!/usr/bin/env python3
"""What a message takes of the daemon besides time: system calls, allocations, and bytes that are copied.

Usage: effort.py [--seconds 2]

Runs each shape of load against a daemon of its own and prints a Markdown table, per message. `perf` counts the system calls; a library
that is loaded before the C library counts allocations and the bytes of `memcpy` and `memmove`, so what the compiler copies in place, a few
bytes at a time, is missing, and so is what the kernel copies. None of it depends on how fast the machine is, but for how many requests share
a group commit. Needs `cargo build --profile dist --workspace --features comb/system-allocator`, cc and perf.
"""

import argparse, struct, subprocess, tempfile, time
from pathlib import Path
from peers import Comb

COUNTER = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
static unsigned long unheard[2], *counts = unheard;
static void *(*next_malloc)(size_t), *(*next_realloc)(void *, size_t), *(*next_copy)(void *, const void *, size_t);
static void count(int what, unsigned long by) { __atomic_add_fetch(counts + what, by, __ATOMIC_RELAXED); }
__attribute__((constructor)) static void begin(void) {
    next_copy = dlsym(RTLD_NEXT, "memmove");
    int file = open(getenv("COUNTS"), O_RDWR);
    void *shared = mmap(0, sizeof unheard, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared != MAP_FAILED) counts = shared;
}
void *malloc(size_t size) {
    if (!next_malloc) next_malloc = dlsym(RTLD_NEXT, "malloc");
    count(0, 1);
    return next_malloc(size);
}
void *realloc(void *old, size_t size) {
    if (!next_realloc) next_realloc = dlsym(RTLD_NEXT, "realloc");
    count(0, 1);
    return next_realloc(old, size);
}
static void *copy(void *to, const void *from, size_t size) {
    if (next_copy) { count(1, size); return next_copy(to, from, size); }
    volatile char *one = to; const char *other = from; /* while the library itself is loaded */
    if (one <= other) for (size_t at = 0; at < size; at++) one[at] = other[at];
    else while (size--) one[size] = other[size];
    return to;
}
void *memmove(void *to, const void *from, size_t size) { return copy(to, from, size); }
void *memcpy(void *to, const void *from, size_t size) { return copy(to, from, size); }
"""

# What the load generator is told; what is drained or acknowledged is pushed by the hundred before.
LOADS = {
    "push 1, 1 connection": ("push", "--batch", 1, "--connections", 1),
    "push 1, 64 connections": ("push", "--batch", 1, "--connections", 64, "--partitions", 64),
    "push 100, 16 connections": ("push", "--batch", 100, "--connections", 16),
    "push 100, 16 connections, binary form": ("push", "--batch", 100, "--connections", 16, "--binary"),
    "take and acknowledge 100, 16 connections": ("drain", "--batch", 100, "--connections", 16),
    "take and acknowledge 1, 16 connections": ("drain", "--batch", 1, "--connections", 16),
    "single acknowledgements, 16 connections": ("ack", "--connections", 16),
}


class Counted(Comb):
    def spawn(self, *command):
        counts = self.home / "counts"
        counts.write_bytes(bytes(16))
        super().spawn(*command, LD_PRELOAD=str(self.home.parent / "counter.so"), COUNTS=str(counts))

    def counts(self):
        return struct.unpack("QQ", (self.home / "counts").read_bytes())

    def effort(self, *load):
        """System calls, allocations and bytes copied per message."""
        calls = self.home / "calls"
        watch = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", str(self.processes[0].pid), "-o", str(calls)]
        with subprocess.Popen(watch) as perf:
            time.sleep(0.5)
            before = self.counts()
            messages = self.run(*load)["messages"]
            after = self.counts()
            perf.send_signal(2)
        made = int(next(line for line in calls.read_text().splitlines() if "sys_enter" in line).split(",")[0])
        return [number / messages for number in (made, after[0] - before[0], after[1] - before[1])]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0)
    arguments = parser.parse_args()
    print("| load | system calls | allocations | bytes copied |\n|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory(prefix="effort-") as home:
        Path(home, "counter.c").write_text(COUNTER)
        subprocess.run(["cc", "-O2", "-fno-builtin", "-shared", "-fPIC", "-o", f"{home}/counter.so", f"{home}/counter.c", "-ldl"], check=True)
        for number, (name, load) in enumerate(LOADS.items()):
            place = Path(home, str(number))
            place.mkdir()
            with Counted(place, arguments) as server:
                # As many as are in memory: what is read from files is another matter.
                server.run("push", "--batch", 100, "--partitions", 64, "--seconds", 60, "--messages-max", 200_000)
                calls, allocations, copied = server.effort(*load, "--seconds", arguments.seconds)
                print(f"| {name} | {calls:.2f} | {allocations:.1f} | {copied:,.0f} |", flush=True)


if __name__ == "__main__":
    main()
