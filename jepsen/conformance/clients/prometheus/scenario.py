"""Runs a Prometheus server that scrapes the members, with the alerts and dashboards in `raft-kv-server/deploy/monitoring/` and
those of etcd, which are in the directory MIXIN.

Every expression must find data, and no alert may be active until the member with the process ID KILL is
killed.
"""

import json
import os
import re
import signal
import ssl
import subprocess
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import etcd3

LIMIT = 30
MONITORING = Path(__file__).resolve().parents[4] / "raft-kv-server/deploy/monitoring"
MIXIN = Path(os.environ["MIXIN"]).resolve()
RULES = [MONITORING / "alerts.yml", MIXIN / "alerts.json"]
ENDPOINTS = os.environ["ENDPOINTS"].split(",")
CA, CERT, KEY = (os.environ[name] for name in ("CA", "CERT", "KEY"))
# What Grafana inserts into the expressions of dashboards.
VARIABLES = {"$job": "etcd", "$cluster": "etcd", "$instance": ".+", "$__rate_interval": "10s"}
# Metrics that current releases of etcd do not have either.
ELSEWHERE = re.compile("etcd_http_|etcd_debugging_mvcc_db_total")

# Alerts that depend on the speed of this machine, or extrapolate what it does.
SPEED = re.compile("Slow|Durations|Overloaded|FillsUp")


def until(what, problem):
    """Waits until `problem` returns nothing."""
    deadline = time.monotonic() + LIMIT
    while found := problem():
        assert time.monotonic() < deadline, f"{what}: not within {LIMIT} s: {found}"
        time.sleep(0.2)


def use_cluster(done):
    """Uses keys, watches and leases, and is rejected once, so that there are values to show."""
    with suppress(OSError):
        urlopen(f"https://{ENDPOINTS[0]}", context=ssl.create_default_context(cafile=CA))
    host, port = ENDPOINTS[0].rsplit(":", 1)
    etcd = etcd3.client(host=host, port=int(port), ca_cert=CA, cert_cert=CERT, cert_key=KEY)
    events, _ = etcd.watch("monitoring")
    lease = etcd.lease(600)
    while not done.wait(0.05):
        etcd.put("monitoring", "x", lease=lease)
        etcd.get("monitoring")
        lease.refresh()
        next(events)


@contextmanager
def prometheus(work_dir):
    """Runs the server. Returns a function that asks its API."""
    config, log = work_dir / "prometheus.yml", work_dir / "log"
    # etcd's alerts are for jobs with this name.
    job = {"job_name": "etcd", "static_configs": [{"targets": ENDPOINTS}]}
    tls = {"scheme": "https", "tls_config": {"ca_file": CA, "cert_file": CERT, "key_file": KEY}}
    # JSON is also YAML.
    config.write_text(json.dumps({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(path) for path in RULES],
        "scrape_configs": [job | tls],
    }))
    command = ["setpriv", "--pdeathsig", "KILL", "--", "prometheus", "--web.listen-address=127.0.0.1:0"]
    command += [f"--config.file={config}", f"--storage.tsdb.path={work_dir}/data"]
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            until("the start of Prometheus",
                  lambda: "is ready" not in (text := log.read_text()) and f"log: {text}")
            address = re.search(r'"Listening on" address=(\S+)', log.read_text())[1]
            yield lambda path, **parameters: ask(f"http://{address}/api/v1/{path}?{urlencode(parameters)}")
        finally:
            process.kill()


def ask(url):
    try:
        with urlopen(url) as answer:
            return json.load(answer)["data"]
    except HTTPError as error:
        raise AssertionError(f"{url}: {error.read().decode()}") from None


def expressions(value):
    """All expressions in a dashboard, or in the server's list of rules."""
    if isinstance(value, list):
        return {found for item in value for found in expressions(item)}
    if not isinstance(value, dict):
        return set()
    own = {value[name] for name in ("expr", "query") if isinstance(value.get(name), str)}
    return own | expressions(list(value.values()))


def finds_data(query, expression):
    for name, content in VARIABLES.items():
        expression = expression.replace(name, content)
    expression = re.sub(r"label_values\((.*),.*\)", r"\1", expression)
    # Errors are only counted once there are any.
    expression = re.sub(r'grpc_code[!=~]+"[^"]*"', 'grpc_code!=""', expression)
    # With `bool`, a comparison returns 0 instead of nothing. The first part skips labels.
    comparison = re.compile(r"(\{.*?\}|bool)|([=!<>]=|[<>])(?! *bool)")
    expression = comparison.sub(lambda found: found[1] or f"{found[2]} bool", expression)
    return query("query", query=expression)["result"]


def main(query):
    done = threading.Event()
    user = threading.Thread(target=use_cluster, args=[done], daemon=True)
    user.start()
    wanted = expressions(query("rules"))
    for path in [*MONITORING.glob("dashboards/*.json"), *MIXIN.glob("*.json")]:
        wanted |= expressions(json.loads(path.read_text()))
    # The type of a data source is also called a query.
    wanted = {text for text in wanted - {"prometheus"} if not ELSEWHERE.search(text)}
    until("data for every expression", lambda: [text for text in wanted if not finds_data(query, text)])
    print(f"ok {len(wanted)} expressions")

    def difference(*expected):
        # This cluster is never backed up.
        expected = ("RaftKvNoRecentBackup", *expected)
        labels = [alert["labels"] for alert in query("alerts")["alerts"]]
        active = {" ".join(filter(None, [each["alertname"], each.get("cause")])) for each in labels}
        return {name for name in active if not SPEED.search(name)} ^ set(expected)

    until("no alerts", difference)
    done.set()
    user.join()
    os.kill(int(os.environ["KILL"]), signal.SIGKILL)
    member_down = ("etcdMembersDown", "RaftKvAlert member-down", "RaftKvMemberUnreachable")
    until("only the alerts for the killed member", lambda: difference(*member_down))
    print("ok alerts")


for arguments in (["check", "rules", RULES[0]], ["test", "rules", *MONITORING.glob("tests/*.yml")]):
    subprocess.run(["promtool", *arguments], check=True)
with tempfile.TemporaryDirectory() as name, prometheus(Path(name)) as query:
    main(query)
