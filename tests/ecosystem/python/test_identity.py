"""TLS, and the credentials of a client."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import grpc
import pytest
from databases import START_SECONDS, STOP_SECONDS, SecureDatabase
from launcher import wait_until
from rangedb import AsyncClient, Client, InvalidArgument, NotAuthenticated, PermissionDenied, Unavailable
from rangedb.v1 import auth_pb2, auth_pb2_grpc


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    database = SecureDatabase(tmp_path_factory.mktemp("secure"))
    yield database
    database.stop(STOP_SECONDS)


def test_an_api_key_gives_access_over_tls(secure, monkeypatch, tmp_path):
    with Client(secure.address, certs_dir=secure.certs, api_key=secure.admin_key, timeout=START_SECONDS) as admin:
        admin.put("k", "v")
        auth = auth_pb2_grpc.AuthStub(admin._gateways._gateways[0].channel)
        key = auth.CreateApiKey(auth_pb2.CreateApiKeyRequest(roles=["reader"]), timeout=10).secret
    (tmp_path / "key").write_text(key + "\n")
    monkeypatch.setenv("RANGEDB_CERTS_DIR", str(secure.certs))
    monkeypatch.setenv("RANGEDB_API_KEY_FILE", str(tmp_path / "key"))
    with Client(secure.address) as reader:
        assert reader.get("k") == b"v"
        with pytest.raises(PermissionDenied):
            reader.put("k", "w")


def test_the_async_client_logs_in_over_tls(secure):
    async def put(key):
        async with AsyncClient(secure.address, certs_dir=secure.certs, api_key=key, timeout=START_SECONDS) as client:
            return await client.put("async", "v")

    assert asyncio.run(put(secure.admin_key)) > 0
    with pytest.raises(NotAuthenticated):
        asyncio.run(put("rdb_wrong"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_files_are_read_as_windows_saves_them(secure, monkeypatch, tmp_path, encoding):
    authority = "\ufeff" + (secure.certs / "ca.crt").read_text()
    (tmp_path / "CA.CRT").write_bytes(authority.replace("\n", "\r\n  \r\n").encode(encoding))
    (tmp_path / "key").write_bytes(f"\ufeff{secure.admin_key}\r\n".encode(encoding))
    monkeypatch.setenv("RANGEDB_API_KEY_FILE", str(tmp_path / "key"))
    with Client(secure.address, certs_dir=tmp_path, timeout=START_SECONDS) as client:
        client.put("saved", encoding)
        assert client.get("saved") == encoding.encode()


@pytest.mark.parametrize("content", [b"rdb_\xe9", "rdb_a".encode("utf-16-le"), "rdb_a".encode("utf-32")])
def test_a_file_of_another_encoding_is_refused(secure, monkeypatch, tmp_path, content):
    (tmp_path / "key").write_bytes(content)
    monkeypatch.setenv("RANGEDB_API_KEY_FILE", str(tmp_path / "key"))
    with pytest.raises(InvalidArgument, match="save it as UTF-8"):
        Client(secure.address, certs_dir=secure.certs)


@pytest.fixture
def auth(secure):
    with Client(secure.address, certs_dir=secure.certs, api_key=secure.admin_key, timeout=START_SECONDS) as admin:
        # A gateway answers before the first range has a leader.
        admin.get("k")
        yield auth_pb2_grpc.AuthStub(admin.channel())


def test_grants_for_the_two_keys_of_a_lock_cover_its_line(secure, auth):
    grants = [auth_pb2.Grant(action="write", prefix=b"l/.lock/" + key) for key in (b"lease", b"token")]
    auth.PutRole(auth_pb2.PutRoleRequest(name="holder", grants=grants, create=True))
    key = auth.CreateApiKey(auth_pb2.CreateApiKeyRequest(roles=["holder"])).secret
    with ThreadPoolExecutor(2) as threads, Client(secure.address, certs_dir=secure.certs, api_key=key) as db:
        with db.lock("l"):
            turns = [threads.submit(lambda: db.lock("l").release()) for _ in range(2)]
            wait_until("both wait", lambda: len(list(db.range(prefix="l/.lock/lease/line/"))) == 2, START_SECONDS)
        assert [turn.exception(START_SECONDS) for turn in turns] == [None, None]


def test_a_grant_for_all_keys_must_say_so(auth: auth_pb2_grpc.AuthStub) -> None:
    with pytest.raises(grpc.RpcError, match="all_keys"):
        auth.PutRole(auth_pb2.PutRoleRequest(name="unset", grants=[{"action": "write"}], create=True))
    grant = auth_pb2.Grant(action="read", all_keys=True)
    auth.PutRole(auth_pb2.PutRoleRequest(name="auditor", grants=[grant], create=True))
    roles = {role.name: list(role.grants) for role in auth.ListRoles(auth_pb2.ListRolesRequest()).roles}
    assert roles["auditor"] == [grant]
    assert "unset" not in roles


def test_a_login_is_renewed_for_calls_and_watches(secure, auth):
    auth.PutUser(auth_pb2.PutUserRequest(name="ann", password="correct horse", roles=["writer"], set_roles=True, create=True))
    options = {"certs_dir": secure.certs, "timeout": START_SECONDS}

    async def count():
        async with AsyncClient(secure.address, login=("ann", "correct horse"), **options) as client:
            with mock.patch.object(gateway := client._gateways._create_gateways()[0], "auth", wraps=gateway.auth) as spy:
                return max(await asyncio.gather(*(client.increment("n") for _ in range(20)))), spy.Login.call_count

    # The gateway refuses the first call of a client, to name its cluster.
    assert asyncio.run(count()) == (20, 2)
    with Client(secure.address, login=("ann", "correct horse"), **options) as ann, ann.watch(key="n") as changes:
        auth.RevokeTokens(auth_pb2.RevokeTokensRequest(username="ann"))
        assert ann.increment("n") == 21 and next(changes).value == b"21"
    with Client(secure.address, login=("ann", "wrong horse"), **options) as client, pytest.raises(NotAuthenticated):
        client.put("n", "0")
    with pytest.raises(InvalidArgument, match="only sent over TLS"):
        Client(secure.address, login=("ann", "correct horse"))


@pytest.mark.usefixtures("auth")
def test_concurrent_calls_share_a_refused_login(secure):
    async def main():
        async with AsyncClient(secure.address, login=("eve", "wrong"), certs_dir=secure.certs, timeout=START_SECONDS) as db:
            with mock.patch.object(gateway := db._gateways._create_gateways()[0], "auth", wraps=gateway.auth) as spy:
                errors = await asyncio.gather(*(db.get("n") for _ in range(20)), return_exceptions=True)
                return set(map(type, errors)), spy.Login.call_count

    # The gateway refuses the first call of a client, to name its cluster.
    assert asyncio.run(main()) == ({NotAuthenticated}, 2)


def test_the_channel_and_the_pipeline_have_the_renewed_login(secure, auth):
    auth.PutUser(auth_pb2.PutUserRequest(name="bob", password="correct horse", roles=["admin"], set_roles=True, create=True))

    async def main():
        options = {"certs_dir": secure.certs, "timeout": START_SECONDS, "pipeline": True}
        async with AsyncClient(secure.address, login=("bob", "correct horse"), **options) as db:
            for count in (1, 2):
                await auth_pb2_grpc.AuthStub(await db.channel()).RevokeTokens(auth_pb2.RevokeTokensRequest(username="bob"))
                assert await db.increment("bob") == count

    asyncio.run(main())


def test_missing_and_wrong_credentials_are_refused(secure):
    for key in (None, "rdb_wrong"):
        with Client(secure.address, certs_dir=secure.certs, api_key=key) as client:
            with pytest.raises(NotAuthenticated) as refused:
                client.get("k")
            assert not refused.value.expired and not refused.value.retryable


def test_unusable_files_and_keys_are_reported(tmp_path):
    with pytest.raises(InvalidArgument, match=r"ca\.crt"):
        Client("127.0.0.1:1", certs_dir=tmp_path)
    (tmp_path / "ca.crt").write_text("")
    with pytest.raises(InvalidArgument, match="API key"):
        Client("127.0.0.1:1", certs_dir=tmp_path, api_key="two words")
    expired = pickle.loads(pickle.dumps(NotAuthenticated("log in again", True)))
    assert (str(expired), expired.expired) == ("log in again", True)


def test_a_key_without_certificates_is_explained(secure, database, caplog):
    with Client(secure.address, api_key=secure.admin_key, timeout=1) as client:
        with pytest.raises(Unavailable, match="only sent over TLS.*certs_dir"):
            client.put("k", "v")
    assert "certs_dir" in caplog.text
    with Client(secure.address, timeout=1) as client, pytest.raises(Unavailable, match="certs_dir"):
        client.get("k")
    with Client(database.address, api_key=secure.admin_key) as client:
        assert client.get("absent") is None
