"""An installation without the compiled encoder works, and reports why it needs more CPU."""

import shutil

import pytest

import mnc


@pytest.mark.parametrize("is_missing", [True, False])
def test_mnc_check_and_the_log_warn_if_the_compiled_encoder_is_missing(
    deploy, tmp_path, is_missing
):
    """Without its native extension for encoding events, mnc still works but needs more CPU."""
    deployment = deploy(RAFT_CLUSTER_SIZE="1")
    if is_missing:
        shutil.copytree(
            *mnc.__path__, tmp_path / "plain/mnc", ignore=shutil.ignore_patterns("*.so")
        )
        deployment.settings["PYTHONPATH"] = str(tmp_path / "plain")
    assert len(deployment.start_ready().log("service.encoder_missing")) == is_missing
    checked = deployment.run("check")
    assert checked.returncode == 0
    assert ("warning\tsettings\tencoder" in checked.stdout) == is_missing
