"""Runs the life of a tenant's volume with a client that openapi-python-client has generated. See scripts/test-api."""

import os
import sys
from typing import TypeVar

from xsan_client import AuthenticatedClient, models
from xsan_client.api.access import patch_access, post_api_tokens, post_tenants, post_volumes_name_grants
from xsan_client.api.backups import post_repositories, post_repositories_name_backups_id_restore, post_volumes_name_backups
from xsan_client.api.cluster import get_overview
from xsan_client.api.jobs import get_jobs_job
from xsan_client.api.snapshots import post_snapshots, post_volumes_name_snapshots_snapshot_clone
from xsan_client.api.volumes import delete_volumes_name, get_volumes, patch_volumes_name, post_volumes, post_volumes_name_flatten

MIB = 1 << 20
T = TypeVar("T")


def ok(response: T | models.ApiError | None) -> T:
    assert response is not None and not isinstance(response, models.ApiError), response
    return response


def code(response: object) -> str:
    assert isinstance(response, models.ApiError) and response.retry is False, response
    return str(response.code)


def result(client: AuthenticatedClient, job: object) -> str:
    assert isinstance(job, models.JobInfo), job
    for _ in range(5):
        job = ok(get_jobs_job.sync(job.id, client=client, wait=60))
    assert job.state == models.JobState.SUCCEEDED, job
    return str(job.result)


def tenant_token(admin: AuthenticatedClient, directory: str) -> str:
    ok(patch_access.sync(client=admin, body=models.SetDefaultAccess(models.DefaultAccess.DENY)))
    ok(post_repositories.sync(client=admin, body=models.CreateRepository(name="nas", place=directory)))
    ok(post_tenants.sync(client=admin, body=models.CreateTenant(name="acme", quota_bytes=256 * MIB, repositories=["nas"])))
    request = models.CreateApiToken(name="ci", role=models.Role.OPERATOR, seconds=3600, tenant="acme")
    return ok(post_api_tokens.sync(client=admin, body=request)).token


def live(client: AuthenticatedClient) -> None:
    request = models.CreateVolume(name="acme_db", size=8 * MIB, labels=models.CreateVolumeLabels.from_dict({"team": "db"}))
    volume = ok(post_volumes.sync(client=client, body=request, idempotency_key="first"))
    assert ok(post_volumes.sync(client=client, body=request, idempotency_key="first")) == volume
    assert code(post_volumes.sync(client=client, body=request)) == "exists"
    by_id = f"id:{volume.id}"
    grant = models.GrantRequest.from_dict({"grantee": {"kind": "network", "network": "192.0.2.0/24"}})
    assert len(ok(post_volumes_name_grants.sync(by_id, client=client, body=grant)).grants) == 1
    ok(patch_volumes_name.sync(by_id, client=client, body=models.ChangeVolume(size=16 * MIB)))
    assert code(patch_volumes_name.sync(by_id, client=client, body=models.ChangeVolume(size=512 * MIB))) == "quota_exceeded"

    snapshot = ok(post_snapshots.sync(client=client, body=models.CreateSnapshot(volumes=[by_id]))).name
    clone = models.CloneSnapshot(name="acme_clone", size=32 * MIB)
    ok(post_volumes_name_snapshots_snapshot_clone.sync(by_id, snapshot, client=client, body=clone))
    result(client, ok(post_volumes_name_flatten.sync("acme_clone", client=client)).job)
    backup = result(client, post_volumes_name_backups.sync(by_id, client=client, body=models.CreateBackup(repository="nas")))
    assert [found.id for found in ok(get_volumes.sync(client=client, label="team=db"))] == [volume.id]

    assert code(delete_volumes_name.sync(by_id, client=client)) == "has_snapshots"
    ok(delete_volumes_name.sync(by_id, client=client, body=models.DeleteVolume(with_snapshots=True)))
    restore = models.RestoreBackup(name="acme_db")
    result(client, post_repositories_name_backups_id_restore.sync("nas", backup, client=client, body=restore))
    assert code(delete_volumes_name.sync(by_id, client=client)) == "not_found"
    volumes = [(found.name, found.size, found.is_clone, found.incomplete) for found in ok(get_volumes.sync(client=client))]
    assert volumes == [("acme_clone", 32 * MIB, False, False), ("acme_db", 16 * MIB, False, False)], volumes


def main(url: str, directory: str) -> None:
    os.mkdir(directory)
    admin = AuthenticatedClient(url, token=os.environ["XSAN_ADMIN_TOKEN"], httpx_args={"trust_env": False})
    live(AuthenticatedClient(url, token=tenant_token(admin, directory), httpx_args={"trust_env": False}))
    assert "acme_db" in [volume.name for volume in ok(get_overview.sync(client=admin)).status.volumes]


if __name__ == "__main__":
    main(*sys.argv[1:])
