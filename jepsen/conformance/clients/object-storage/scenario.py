"""Writes backups and an archive to the S3 server MINIO with the program RAFT_KV, and restores them.

Two archivers write at once. One is paused, the other one is killed, and so is the server.
"""

import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime, timezone
from pathlib import Path
from urllib.request import urlopen

LIMIT = 90
BUCKET = "s3://backups"
SECRET = "this value must not reach the bucket"


def until(what, is_done):
    deadline = time.monotonic() + LIMIT
    while not (found := is_done()):
        assert time.monotonic() < deadline, f"{what}: not within {LIMIT} s"
        time.sleep(0.1)
    return found


def free_address():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def run(*words, data=b"", **variables):
    command = [os.environ["RAFT_KV"], *map(str, words), "--json"]
    return subprocess.run(command, input=data, capture_output=True, env=os.environ | variables, check=False)


def raft_kv(*words, **options):
    ended = run(*words, **options)
    assert ended.returncode == 0, ended
    return json.loads(ended.stdout)


def fails(code, message, *words, **variables):
    ended = run(*words, **variables)
    assert ended.returncode == code and message in ended.stderr.decode(), ended


@contextmanager
def running(command, log):
    with log.open("a") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield process
    except BaseException:
        print(log, log.read_text()[-3000:], sep="\n")
        raise
    finally:
        process.kill()
        process.wait()


def start_server(processes, work_dir):
    address = os.environ["AWS_ENDPOINT"].removeprefix("http://")
    command = [os.environ["MINIO"], "server", work_dir / "minio", "--address", address, "--certs-dir", work_dir / "certs"]
    server = processes.enter_context(running(command, work_dir / "minio.log"))

    def is_ready():
        with suppress(OSError):
            return urlopen(f"http://{address}/minio/health/cluster", timeout=5)

    until("the S3 server starts", is_ready)
    return server


def put(count):
    """Writes some keys. Returns the last revision."""
    writes = [("put", f"key/{number % 4}", f"{SECRET} {time.time_ns()}") for number in range(count)]
    return [raft_kv(*write)["revision"] for write in writes][-1]


def check_restore(work_dir, revision, *words):
    """Restores a cluster, and compares its keys with those that the old one had at the revision."""
    data_dir = Path(tempfile.mkdtemp(dir=work_dir))
    place = ["--data-dir", data_dir, "--listen-addr", free_address(), "--etcd-addr", "127.0.0.1:0"]
    restored = raft_kv("backup", "restore", *words, "--name", "new", *place)
    assert restored["from_revision"] == revision, (revision, restored)
    get = ["get", "key/", "--prefix"]
    # Only the member gets none of the settings of this script.
    start = ["env", "-i", os.environ["RAFT_KV"], "start", "--data-dir", data_dir]
    with running(start, work_dir / "restored.log"):
        until("the member starts", lambda: run(*get, "--data-dir", data_dir).returncode == 0)
        assert raft_kv(*get, "--data-dir", data_dir)["kvs"] == raft_kv(*get, "--rev", revision)["kvs"]


def check_archive(processes, work_dir, server):
    url = f"{BUCKET}/archive"

    def start(name, *options):
        command = [os.environ["RAFT_KV"], "backup", "archive", url, "--json", "--every", "1s", *options]
        return processes.enter_context(running(command, work_dir / f"{name}.log"))

    def wait_for(name, text):
        until(f"{name} reports {text}", lambda: text in (work_dir / f"{name}.log").read_text())

    def archive(*names):
        revision = put(3)
        for name in names:
            wait_for(name, f'"archived":{revision},')
        return revision

    one, two = start("one"), start("two")
    wait_for("one", '"status"')
    wait_for("two", '"status"')
    first = archive("one", "two")
    time.sleep(1.1)
    moment = datetime.now(timezone.utc).isoformat()
    # An archiver that wakes up writes what the other one has archived long ago.
    put(2)
    one.send_signal(signal.SIGSTOP)
    second = archive("two")
    archive("two")
    one.send_signal(signal.SIGCONT)
    archive("one", "two")
    put(2)
    two.kill()
    server.kill()
    server.wait()
    put(2)
    wait_for("one", '"failed"')
    start_server(processes, work_dir)
    start("three")
    last = archive("one", "three")

    found = raft_kv("backup", "verify", url)
    assert (found["revision"], found["gaps"]) == (last, []), found
    assert '"gap"' not in (work_dir / "one.log").read_text(), "an outage was mistaken for damage"
    check_restore(work_dir, first, url, "--to", moment)
    check_restore(work_dir, second - 1, url, "--to", second - 1)
    check_restore(work_dir, last, url)

    # One archiver removes the old files of all of them.
    four = start("four", "--full-every", "1s", "--keep", "1s")
    until("old files are removed", lambda: raft_kv("backup", "verify", url)["from_revision"] > second)
    four.terminate()
    assert four.wait(LIMIT) == 0
    last = archive("one", "three")
    found = raft_kv("backup", "verify", url)
    assert (found["revision"], found["gaps"]) == (last, []), found
    check_restore(work_dir, last, url)


def check_backups(work_dir):
    # Enough for an upload and a download in several parts.
    for number in range(10):
        raft_kv("put", f"large/{number}", "-", data=os.urandom(1_000_000))
    full = f"{BUCKET}/nightly/sunday.rkb"
    created = raft_kv("backup", "create", full)
    assert created["file_bytes"] > 9_000_000 and raft_kv("backup", "verify", full) == created, created
    fails(1, "--force", "backup", "create", full)
    last = put(3)
    raft_kv("backup", "create", full, "--force")
    check_restore(work_dir, last, full)

    for command in ["create", "archive"]:
        fails(1, "must be encrypted", "backup", command, f"{BUCKET}/plain", RAFT_KV_BACKUP_KEY_FILE="")
    fails(1, "is an archive", "backup", "create", f"{BUCKET}/archive")
    fails(1, "single backup", "backup", "archive", full)
    fails(2, "AWS_ALLOW_HTTP", "backup", "verify", full, AWS_ALLOW_HTTP="false")
    fails(1, "no archive", "backup", "verify", f"{BUCKET}/plain")
    fails(1, "check the bucket", "backup", "create", "s3://missing/a.rkb")
    fails(1, "check the credentials", "backup", "verify", full, AWS_SECRET_ACCESS_KEY="wrong")
    fails(3, "refused", "backup", "verify", full, AWS_ENDPOINT=f"http://{free_address()}")


def main():
    with tempfile.TemporaryDirectory() as name, ExitStack() as processes:
        work_dir, password = Path(name), os.urandom(16).hex()
        for variable in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[variable]
        os.environ.update(MINIO_ROOT_USER="tester", MINIO_ROOT_PASSWORD=password, MINIO_BROWSER="off")
        os.environ.update(MINIO_UPDATE="off", MINIO_CI_CD="on", AWS_ALLOW_HTTP="true")
        os.environ.update(AWS_ACCESS_KEY_ID="tester", AWS_SECRET_ACCESS_KEY=password)
        os.environ.update(AWS_ENDPOINT=f"http://{free_address()}", RAFT_KV_BACKUP_KEY_FILE=str(work_dir / "key"))
        raft_kv("backup", "key", work_dir / "key")
        (work_dir / "minio/backups").mkdir(parents=True)
        check_archive(processes, work_dir, start_server(processes, work_dir))
        check_backups(work_dir)
        for file in (work_dir / "minio/backups").rglob("*"):
            with suppress(IsADirectoryError, FileNotFoundError):
                assert SECRET.encode() not in file.read_bytes(), file


main()
