"""A deployment to which an incident happens, and the signals that its operator sees."""

import json
import re
import threading

from tests.support.alerts import scrape
from tests.support.cluster import Cluster
from tests.support.deployment import TOKENS
from tests.support.guarded import SECRET, guarded_mongod
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.waiting import wait_until


class Scene:
    def __init__(self, deploy, start_nats, folder, cleanup, request):
        self.start_nats = start_nats
        self.folder = folder
        self.cleanup = cleanup
        self._deploy = deploy
        self._request = request
        self.deployment = self.instance = self.cluster = None

    # --- setting up ------------------------------------------------------------------------------

    def deploy(self, *, collections=("users",), **options):
        """Make a deployment whose collections exist, on a NATS server of its own."""
        self.nats = options.pop("nats_server", None) or self.start_nats()
        defaults = {"make_stream": False, "NATS_NOTICES": "true", "NATS_STREAM_MAX_AGE": "7d"}
        self.deployment = self._deploy(
            collections=collections, nats_server=self.nats, **defaults | options
        )
        self.db, self.settings = self.deployment.db, self.deployment.settings
        self.settings["RAFT_CLUSTER_SIZE"] = "1"
        for name in collections:
            self.db.create_collection(name)
        return self

    def deploy_with_least_privilege(self, *arguments, **settings):
        """Use a MongoDB with a small oplog, and a user with the manual's role."""
        self.mongod = self.cleanup.enter_context(
            guarded_mongod(self.folder / "guarded", "--syncdelay", "1", *arguments, oplog_size_mb=8)
        )
        self.deploy(mongod=self.mongod, **settings)
        roles = {
            "reads": ("", ["find", "changeStream"]),
            "checkpoints": (TOKENS, ["find", "insert", "update", "remove"]),
        }
        for role, (collection, actions) in roles.items():
            resource = {"db": self.db.name, "collection": collection}
            privileges = [{"resource": resource, "actions": actions}]
            self.db.command("createRole", role, privileges=privileges, roles=[])
        self.db.command("createUser", "mnc", pwd=f"{SECRET}@home", roles=[*roles])
        self.settings["MONGO_URI"] = self.mongod.uri_of("mnc", database=self.db.name)
        return self

    def start(self):
        """Start a single instance, and let it publish an event."""
        self.instance = self.deployment.start_ready()
        self.db.users.insert_one({})
        wait_until(lambda: self.instance.counted("events_checkpointed"), what="a checkpoint")

    def start_cluster(self, **options):
        self.cluster = Cluster(self.deployment, folder=self.folder, **options)
        self.cluster.wait_working()
        self.cluster.wait_whole()
        self.instance = self.cluster.instances[0]
        self.settings |= {"RAFT_CLUSTER_SIZE": "3", "RAFT_CLUSTER_NAME": self.deployment.stream}

    def start_with_workers(self, **options):
        """Start an instance, and return a running worker in each language."""
        serve = self._request.getfixturevalue("serve")  # only now, because it builds the clients
        self.deploy(NATS_STREAM_NAME="cs").deployment.stream = "cs"
        self.start()
        return serve(self.nats, **options).reach("handled")

    # --- acting ----------------------------------------------------------------------------------

    def restart(self, **settings):
        self.instance.kill()
        self.settings |= settings
        self.instance = self.deployment.start()

    def run(self, *command):
        done = self.deployment.run(*command, timeout_s=120)
        assert done.returncode == 0, done.stderr
        return done

    def refusal(self, *command):
        done = self.deployment.run(*command, timeout_s=120)
        assert done.returncode == 1, done.stdout
        return done.stderr

    def lose_oplog(self):
        """Write to another database until the oplog begins clearly after this moment."""
        client = self.deployment.client
        now_s = client.admin.command("ping")["operationTime"].time

        def is_lost():
            client.other.filler.insert_many({"text": "x" * 100_000} for _ in range(10))
            return client.local["oplog.rs"].find_one()["ts"].time > now_s + 2

        wait_until(is_lost, timeout_s=60, what="the oplog to be truncated")

    def ask_stream(self, verb, body=None, *, name=""):
        subject = f"{verb}.{self.deployment.stream}.{name}".rstrip(".")
        answer = ask_jetstream(self.nats.url, subject, body)
        assert "error" not in answer, answer
        return answer

    def add_consumer(self, name, subject):
        config = {"durable_name": name, "ack_policy": "explicit", "filter_subject": subject}
        body = {"stream_name": self.deployment.stream, "config": config}
        self.ask_stream("CONSUMER.CREATE", body, name=name)

    def repeat(self, action, *, every_s):
        """Call `action` in a thread until the test ends, or until the result is called."""
        stopped = threading.Event()

        def run():
            while not stopped.wait(every_s):
                action()

        def stop():
            stopped.set()
            thread.join()

        thread = threading.Thread(target=run)
        thread.start()
        self.cleanup.callback(stop)
        return stop

    # --- the signals -----------------------------------------------------------------------------

    def status(self):
        """Return the exit code of `mnc status`, and its lines about problems by their code."""
        url = str(self.instance.get("/livez").url)
        done = self.deployment.run("status", "--url", url, "--timeout", "30")
        assert done.stdout, done.stderr
        lines = [it for it in done.stdout.splitlines() if it.startswith("problems\t")]
        print(lines)
        return done.returncode, {it.split("\t")[2]: it for it in lines}

    def check(self):
        """Return the exit code of `mnc check`, and the codes of its findings."""
        done = self.deployment.run("check", "--json", timeout_s=120)
        findings = [it for it in json.loads(done.stdout)["findings"] if it["level"] != "ok"]
        print(findings)
        return done.returncode, {it["code"] for it in findings} - {""}

    def workers(self):
        streams = self.instance.get("/status").json()["streams"]
        return {it["name"]: it for usage in streams for it in usage["workers"]}

    def wait_for_diagnosis(self, services, pattern):
        def is_shown():
            rows = self.workers()
            texts = (rows.get(it.name, {}).get("diagnosis", "") for it in services)
            return all(re.search(pattern, it) for it in texts)

        wait_until(is_shown, timeout_s=90, what=pattern)

    def web_ui(self):
        return {it["code"] for it in self.instance.get("/page.json?events=off").json()["troubles"]}

    def logged(self):
        """Return the level of each problem that the log has begun and not ended."""
        levels = {}
        for line in self.instance.lines():
            if line["event"] == "problem.began":
                levels[line["code"]] = line["level"]
            elif line["event"] == "problem.ended":
                del levels[line["code"]]
        return levels

    def notices(self):
        """Return the codes in the last notice of each subject, unless it resolves its problem."""
        messages = read_messages(self.nats.url, f"{self.deployment.stream}_notices")
        last = {it.subject: json.loads(it.payload) for it in messages}
        return {it.get("code") for it in last.values() if it["event"] != "resolved"}

    def scrape(self):
        return scrape(self.instance, "mnc-0")
