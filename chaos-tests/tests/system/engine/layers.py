"""Image layers as different tools write them, and a listing to compare unpacked trees.

layers.py make LAYOUT BUSYBOX   writes an image `odd` to an OCI layout
layers.py list ROOT             prints each path below a directory with all metadata that a layer can contain
"""
import hashlib, io, json, os, stat, subprocess, sys, tarfile, tempfile, time

CAPABILITY = b"\x01\x00\x00\x02\x00\x20\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"  # cap_net_raw+ep


def entry(name, kind=tarfile.REGTYPE, content=b"", mode=0o644, **fields):
    info = tarfile.TarInfo(name)
    info.type, info.mode, info.size, info.mtime = kind, mode, len(content), fields.pop("mtime", 1_700_000_000)
    for field, value in fields.items():
        setattr(info, field, value)
    return info, content


def directory(name, mode=0o755, **fields):
    return entry(name, tarfile.DIRTYPE, mode=mode, **fields)


def archive(entries, format=tarfile.PAX_FORMAT, padded=True):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=format) as tar:
        for info, content in entries:
            tar.addfile(info, io.BytesIO(content))
        end = tar.offset
    # Some tools write only one of the two zero blocks at the end, and no padding.
    return out.getvalue() if padded else out.getvalue()[:end + 512]


def sparse_file():
    """Returns an archive that GNU tar writes with --sparse, which leaves out holes."""
    with tempfile.TemporaryDirectory() as work:
        with open(f"{work}/sparse", "wb") as file:
            for offset in [8192, 1 << 20, 3 << 20]:
                file.seek(offset)
                file.write(b"data" * 100)
            file.truncate(5 << 20)
        tar = ["tar", "-C", work, "--format=pax", "--sparse", "--mtime=@1700000000", "--owner=0", "--group=0", "-c", "sparse"]
        return subprocess.run(tar, check=True, stdout=subprocess.PIPE).stdout


def layers(busybox):
    shell = open(busybox, "rb").read()
    yield archive([
        directory("bin"), entry("bin/busybox", content=shell, mode=0o755),
        entry("bin/sleep", tarfile.SYMTYPE, linkname="busybox"),
        directory("etc"), directory("old"), entry("old/a"), entry("old/b"), directory("old/deep"), entry("old/deep/c"),
        directory("opaque"), entry("opaque/hidden"), directory("becomes-file"), entry("becomes-file/x"),
        entry("becomes-directory"), directory("becomes-link"), entry("becomes-link/x"), directory("again"), entry("again/old"),
    ])
    # kaniko: absolute names and link targets.
    yield archive([
        directory("/kaniko"), entry("/kaniko/file", content=b"kaniko"),
        entry("/kaniko/hard", tarfile.LNKTYPE, linkname="/kaniko/file"),
        entry("/kaniko/soft", tarfile.SYMTYPE, linkname="/kaniko/file"),
    ])
    # buildah: extended attributes, removed and replaced files.
    attributes = {"SCHILY.xattr.security.capability": CAPABILITY.decode("utf-8", "surrogateescape")}
    yield archive([
        entry("capable", content=b"x", mode=0o755, pax_headers=attributes),
        entry("noted", content=b"x", pax_headers={"SCHILY.xattr.user.note": "some text"}),
        directory("old"), entry("old/.wh.a"), entry("old/.wh.deep"), directory("opaque"), entry("opaque/.wh..wh..opq"), entry("opaque/new"),
        entry("becomes-file", content=b"file"), directory("becomes-directory"), entry("becomes-directory/x"),
        entry("becomes-link", tarfile.SYMTYPE, linkname="old"),
    ])
    # umoci and stacker: a directory is replaced in one layer, and the archive is not padded.
    yield archive([entry(".wh.again"), directory("again"), entry("again/new")], padded=False)
    # jib: no entries for parent directories, and times at the start of the epoch.
    yield archive([entry("app/classes/Main.class", content=b"class", mtime=1), entry("app/empty", mtime=0)], tarfile.GNU_FORMAT)
    # Docker on AUFS: names that begin with "./", and files of AUFS.
    yield archive([directory("./"), directory("./aufs"), entry("./aufs/file"), entry("./.wh..wh.aufs"), directory("./.wh..wh.plnk")], tarfile.GNU_FORMAT)
    # All kinds of files and metadata: devices, pipes, odd modes, owners, times and names.
    long = "/".join(["long" * 20] * 4)
    yield archive([
        entry("null", tarfile.CHRTYPE, devmajor=1, devminor=3, mode=0o666), entry("pipe", tarfile.FIFOTYPE),
        entry("setuid", mode=0o4755, uid=33, gid=33), directory("sticky", 0o1777), directory("closed", 0),
        entry("large-owner", uid=3_000_000, gid=2_500_000), entry("precise", mtime=1_600_000_000.123456789),
        entry("before-1970", mtime=-1000), entry("after-2038", mtime=5_000_000_000),
        *[directory("/".join(long.split("/")[:depth])) for depth in range(1, 5)], entry(f"{long}/file"),
        entry("twice", content=b"first"), entry("twice", content=b"second"), entry("new\nline"), entry("späße"),
    ])
    yield archive([entry("gnu-owner", uid=3_000_000, gid=2_500_000), directory("gnu-directory/"), entry("gnu-" + "n" * 200)], tarfile.GNU_FORMAT)
    yield archive([entry("u" * 90 + "/" + "v" * 90, content=b"prefix")], tarfile.USTAR_FORMAT)
    yield sparse_file()


def make(layout, busybox):
    blobs = f"{layout}/blobs/sha256"
    os.makedirs(blobs)

    def blob(data, kind):
        digest = hashlib.sha256(data).hexdigest()
        with open(f"{blobs}/{digest}", "wb") as file:
            file.write(data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    described = [blob(data, "layer.v1.tar") for data in layers(busybox)]
    rootfs = {"type": "layers", "diff_ids": [layer["digest"] for layer in described]}
    config = {"architecture": "amd64", "os": "linux", "rootfs": rootfs, "config": {"Cmd": ["/bin/sleep", "1000"]}}
    config = blob(json.dumps(config).encode(), "config.v1+json")
    manifest = {"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "config": config, "layers": described}
    manifest = blob(json.dumps(manifest).encode(), "manifest.v1+json")
    manifest["annotations"] = {"org.opencontainers.image.ref.name": "odd", "io.containerd.image.name": "docker.io/library/odd:latest"}
    with open(f"{layout}/oci-layout", "w") as file:
        json.dump({"imageLayoutVersion": "1.0.0"}, file)
    with open(f"{layout}/index.json", "w") as file:
        json.dump({"schemaVersion": 2, "manifests": [manifest]}, file)


def describe(path, links):
    status = os.lstat(path)
    kind = stat.S_IFMT(status.st_mode)
    # Directories without an entry get the time when the image was unpacked.
    is_new = abs(time.time() - status.st_mtime) < 3600
    metadata = {"mode": oct(status.st_mode), "owner": [status.st_uid, status.st_gid], "time": "now" if is_new else status.st_mtime_ns}
    if kind == stat.S_IFLNK:
        metadata["target"] = os.readlink(path)
    elif kind == stat.S_IFREG:
        metadata["content"] = [status.st_size, hashlib.sha256(open(path, "rb").read()).hexdigest()]
        metadata["first name"] = links.setdefault(status.st_ino, path)
    elif kind == stat.S_IFCHR:
        metadata["device"] = [os.major(status.st_rdev), os.minor(status.st_rdev)]
    if kind != stat.S_IFLNK:
        metadata["attributes"] = {name: os.getxattr(path, name).hex() for name in sorted(os.listxattr(path))}
    return metadata


def list_tree(root):
    os.chdir(root)
    links = {}
    # Files that the runtime creates or mounts.
    skipped = {"./proc", "./sys", "./dev", "./etc", "./run", "./.dockerenv"}
    for directory, directories, files in os.walk("."):
        directories[:] = sorted(name for name in directories if f"{directory}/{name}" not in skipped)
        for name in sorted(directories + files):
            path = f"{directory}/{name}"
            if path not in skipped:
                print(json.dumps([path, describe(path, links)], sort_keys=True))


if __name__ == "__main__":
    {"make": make, "list": list_tree}[sys.argv[1]](*sys.argv[2:])
