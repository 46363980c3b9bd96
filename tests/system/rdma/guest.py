"""Run pytest in a QEMU guest that has two Soft-RoCE devices and no network.

    python tests/system/rdma/guest.py [PYTEST ARGUMENTS]

The guest is Debian's kernel and busybox under software emulation. It sees /usr, this checkout and
this interpreter read-only at their usual paths, and can write only to out/rdma/logs. Nothing here
needs root.
"""

import fcntl
import lzma
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[2]
LOGS = CHECKOUT / "out" / "rdma" / "logs"
IMAGE = Path(sys.prefix) / "guest"

PACKAGES = "qemu-system-x86 cpio kmod iproute2 ibverbs-providers libibverbs-dev gcc"
NEEDED = (
    "qemu-system-x86_64",
    "cpio",
    "depmod",
    "rdma",
    "gcc",
    "/etc/libibverbs.d",
    "/usr/include/infiniband/verbs.h",
)
KERNELS = ("linux-image-6.12-amd64", "linux-image-amd64")
"""The first that apt knows is taken: Debian 12 offers 6.12 under its own name."""
MODULES = (
    "virtio_pci", "9pnet_virtio", "9p", "crc32_generic", "rdma_rxe", "rdma_ucm", "veth", "bridge", "sch_tbf",
    "sch_ingress", "cls_matchall", "act_gact",
)  # fmt: skip
CPU = "max,erms=off,fsrm=off,smap=off,la57=off,pku=off"
"""Without what QEMU emulates slowly. With the first two, memory would be copied byte by byte."""
COUNTED_CLOCK = ("-icount", "shift=2")
"""The guest's clock advances by 4 ns for each instruction, so a busy host causes no timeout. It
costs more CPU time.
"""
BOOT_OPTIONS = (
    "console=ttyS0 quiet panic=-1 tsc=reliable mitigations=off init_on_alloc=0 norandmaps"
)
"""The last three are for speed. With random addresses QEMU would translate each library again for
every process.
"""
PATH = "/usr/sbin:/usr/bin"

ENVIRONMENT = {
    "PATH": PATH,
    "HOME": "/tmp",
    "PYTHONPATH": str(CHECKOUT / "src"),
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "RDMA_DEVICES": "rxe1,rxe2",
    "RDMA_SWITCH": str(HERE / "switch.sh"),
    "LD_PRELOAD": str(IMAGE / "finite_retries.so"),
    "NPY_DISABLE_CPU_FEATURES": "X86_V3",  # NumPy's AVX2 code crashes under QEMU 7.2
    "UCX_IB_RX_QUEUE_LEN": "256",  # the default buffers take seconds to allocate
    "UCX_IB_RX_BUFS_GROW": "256",
    "UCX_IB_TX_BUFS_GROW": "64",
}


def main(arguments: list[str]) -> int:
    os.environ["PATH"] += f":{PATH}"
    if missing := [
        each
        for each in NEEDED
        if not (shutil.which(each) or (Path(each).is_absolute() and Path(each).exists()))
    ]:
        print(f"{', '.join(missing)} not found: apt-get install {PACKAGES}", file=sys.stderr)
        return 2
    # A second guest would replace the image and delete the logs of the one that runs.
    with IMAGE.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("Waiting for the other RDMA guest of this checkout ...", flush=True)
            fcntl.flock(lock, fcntl.LOCK_EX)
        return run_pytest(arguments)


def run_pytest(arguments: list[str]) -> int:
    """Prepare and boot the guest, and return the exit status of pytest."""
    stamp = IMAGE / "unpacked-with"
    if not stamp.exists() or stamp.read_text() != repr(MODULES):
        unpack_kernel()
        stamp.write_text(repr(MODULES))
    shim = [
        str(HERE / "finite_retries.c"),
        "-Wl,--no-as-needed",
        "-libverbs",
        "-o",
        ENVIRONMENT["LD_PRELOAD"],
    ]
    output("gcc", "-O2", "-shared", "-fPIC", *shim)
    sources = [
        CHECKOUT / each
        for each in ("src", "spec", "statemachine", "runtime", "tests/support", "tests/system/rdma")
    ]
    linked = [each for each in (CHECKOUT / "src" / "kvpoll").iterdir() if each.is_symlink()]
    # slow under emulation
    output(sys.executable, "-m", "compileall", "-q", *map(str, sources + linked))
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    boot(
        [
            sys.executable,
            "-P",
            "-m",
            "pytest",
            "-p",
            "no:cacheprovider",
            f"--confcutdir={HERE}",
            *arguments,
        ]
    )
    status = LOGS / "status"
    return int(status.read_text()) if status.exists() else 1


def output(*command: str, folder: Path | None = None) -> str:
    return subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout


def unpack_kernel() -> None:
    """Download Debian's kernel and busybox, and keep what the guest needs of them in ``IMAGE``."""
    shutil.rmtree(IMAGE, ignore_errors=True)
    unpacked, initial = IMAGE / "unpacked", IMAGE / "initial"
    for folder in (unpacked, initial / "modules"):
        folder.mkdir(parents=True)
    words = output("apt-cache", "depends", *KERNELS).split()
    kernel = words[words.index("Depends:") + 1]
    print(f"Downloading {kernel} (100 MB, once) ...", flush=True)
    output("apt-get", "download", "-qq", kernel, "busybox-static", folder=unpacked)
    for package in list(unpacked.glob("*.deb")):
        output("dpkg-deb", "-x", package.name, ".", folder=unpacked)
    [modules] = unpacked.glob("**/lib/modules/*")
    base, version = str(modules.parents[2]), modules.name
    output("depmod", "-b", base, version)
    listed = output("modprobe", "-d", base, "-S", version, "--show-depends", "-a", *MODULES).split()
    for number, module in enumerate(dict.fromkeys(Path(word) for word in listed if ".ko" in word)):
        content = (
            lzma.decompress(module.read_bytes()) if module.suffix == ".xz" else module.read_bytes()
        )
        (initial / "modules" / f"{number:03}.ko").write_bytes(content)
    shutil.copy(next(unpacked.glob("**/bin/busybox")), initial)
    shutil.move(next(unpacked.glob("boot/vmlinuz-*")), IMAGE / "kernel")
    shutil.rmtree(unpacked)


def boot(command: list[str]) -> None:
    """Run a command in the guest, from the checkout. Its exit status is left in the file ``status``
    of ``LOGS``.
    """
    wanted = {
        Path(each) for each in ("/usr", "/etc/libibverbs.d", CHECKOUT, sys.prefix, sys.base_prefix)
    }
    shared = [*sorted(each for each in wanted if wanted.isdisjoint(each.parents)), LOGS]
    initial = IMAGE / "initial"
    shutil.copy(HERE / "init.sh", initial / "init")
    (initial / "shares").write_text(
        "".join(f"{'mmap' if each == LOGS else 'loose'} {each}\n" for each in shared)
    )
    variables = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
    (initial / "job").write_text(
        f"cd {shlex.quote(str(CHECKOUT))} && {shlex.quote(ENVIRONMENT['RDMA_SWITCH'])} build &&\n"
        f"env {shlex.join([*variables, *command])}\necho $? > {shlex.quote(str(LOGS / 'status'))}\n"
    )
    output("sh", "-c", "find . | cpio --quiet -o -H newc > ../initrd", folder=initial)
    qemu = [
        "qemu-system-x86_64",
        "-accel",
        "tcg",
        *(COUNTED_CLOCK if os.environ.get("BUSY_HOST") else ()),
        "-cpu",
        CPU,
        "-smp",
        "1",
        "-m",
        "3G",
        "-nodefaults",
        "-nic",
        "none",
        "-display",
        "none",
        "-serial",
        "stdio",
        "-no-reboot",
        "-kernel",
        str(IMAGE / "kernel"),
        "-initrd",
        str(IMAGE / "initrd"),
        "-append",
        BOOT_OPTIONS,
    ]
    for number, folder in enumerate(shared):
        access = "" if folder == LOGS else ",readonly=on"
        qemu += [
            "-virtfs",
            f"local,path={folder},mount_tag=share{number},security_model=none,multidevs=remap{access}",
        ]
    subprocess.run(qemu, stdin=subprocess.DEVNULL, check=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
