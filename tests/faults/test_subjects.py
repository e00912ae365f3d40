"""Custom subject templates work with the other features, even when the template changes."""

import random

from tests.faults.test_kv_bucket import wait_equal

_COMMON = "{stream}.{collection}.{operation}.{id}"
_OF_TENANTS = "{stream}.{field:tenant.name}.{database}.{partition:4}.{id}.{collection}.{operation}"

_SETTINGS = {
    "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "required",
    "MONGO_SNAPSHOT": "when_needed",
    "NATS_PAYLOAD": "document",
    "NATS_KV_BUCKET": "mongo_{collection}",
}


def test_the_stream_and_the_kv_bucket_stay_correct_when_the_subject_template_changes(
    deploy, tmp_path
):
    """NATS_SUBJECT is changed and changed back, amid crashes, pauses and large documents."""
    rng = random.Random(1)
    deployment = deploy(collections=["users"], **_SETTINGS)
    db = deployment.db
    db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})

    def write(count):
        for _ in range(count):
            document = {"_id": rng.choice([rng.randrange(40), f"user-{rng.randrange(40)}"])}
            if rng.random() < 0.2:
                db.users.delete_one(document)
                continue
            tenant = {"name": rng.choice(["acme", "users", "a.b", None])}
            text = "x" * (2_000_000 if rng.random() < 0.02 else 10)
            db.users.replace_one(document, {"tenant": tenant, "text": text}, upsert=True)

    for subject in (_COMMON, _OF_TENANTS, _COMMON):
        connector = deployment.start_ready(NATS_SUBJECT=subject)
        write(50)
        connector.kill()
        write(50)
        connector = deployment.start_ready(NATS_SUBJECT=subject)
        wait_equal(deployment)
        deployment.settings["NATS_SUBJECT"] = subject
        assert deployment.run("pause", "users").returncode == 0
        write(10)
        assert deployment.run("resume", "users").returncode == 0
        wait_equal(deployment)
        verified = deployment.run("verify", "users", "--state-dir", str(tmp_path / "verify"))
        assert verified.returncode == 0, verified.stdout + verified.stderr
        connector.kill()
