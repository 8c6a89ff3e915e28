use super::files::{CA, CLIENT, CLIENT_CA, NODE, PUBLIC};
use super::*;
use crate::{endpoint, serve_port};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType, date_time_ymd};
use std::fs;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::service::Routes;
use tonic::transport::Channel;
use tower::ServiceExt as _;

const GATEWAY: &str = "rangedb://c1/gateway";

struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        Self::until(4000)
    }

    fn until(year: i32) -> Self {
        let mut params = authority_params();
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self { pem, issuer: Issuer::new(params, key) }
    }

    /// Writes a certificate with this name, and its key.
    fn issue(&self, folder: &Path, file: &str, uri: &str, expires: i32) {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        params.not_after = date_time_ymd(expires, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(folder.join(format!("{file}.crt")), certificate.pem()).unwrap();
        fs::write(folder.join(format!("{file}.key")), key.serialize_pem()).unwrap();
    }

    /// A process or client with a certificate of this authority, and those who accept it.
    fn certify(&self, file: &str, uri: &str, accepted: &Self, clients: &Self) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(CA), &accepted.pem).unwrap();
        fs::write(folder.path().join(CLIENT_CA), &clients.pem).unwrap();
        self.issue(folder.path(), file, uri, 4000);
        folder
    }
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Reads the files until they are used or refused.
fn reload(security: &Security) {
    let shared = security.0.as_ref().unwrap();
    while shared.reload() {}
}

struct Server {
    address: String,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(port: Port, security: &Security) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let (security, stopped) = (security.clone(), stop.clone());
        let task = tokio::spawn(serve_port(
            Arc::new(Routes::default()),
            listener.into(),
            port,
            security,
            stopped,
        ));
        Self { address, stop, task }
    }

    fn channel(&self, security: &Security) -> Channel {
        self.channel_to(security, ProcessKind::Gateway.into())
    }

    /// A channel of a client that expects one of these kinds of process.
    fn channel_to(&self, security: &Security, expected: ProcessKinds) -> Channel {
        endpoint(&self.address).unwrap().with_security(security, expected).connect_lazy()
    }

    async fn serves(&self, security: &Security) -> bool {
        call(self.channel(security)).await
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

/// Calls an unknown method. True if the server responds.
async fn call(channel: Channel) -> bool {
    let request = Request::post("/x/Y").body(Body::empty()).unwrap();
    channel.oneshot(request).await.is_ok()
}

#[tokio::test]
async fn internal_ports_accept_only_processes_of_the_cluster() {
    let (processes, clients, unknown) = (Authority::new(), Authority::new(), Authority::new());
    let folder = processes.certify(NODE, GATEWAY, &processes, &clients);
    let own = Security::of_process(folder.path()).unwrap();
    let internal = Server::start(Port::Internal, &own).await;
    // It never begins its handshake.
    let _stalled = TcpStream::connect(&internal.address).await.unwrap();
    assert!(internal.serves(&own).await);
    assert!(!internal.serves(&Security::default()).await);
    let public = Server::start(Port::Applications, &own).await;
    for (authority, uri, is_client) in [
        (&clients, "rangedb://c1/client/ann", true),
        (&clients, GATEWAY, false),
        (&clients, "rangedb://c2/client/ann", false),
        (&processes, "rangedb://c2/gateway", false),
        (&unknown, GATEWAY, false),
    ] {
        let folder = authority.certify(CLIENT, uri, &processes, &clients);
        let client = Security::of_client(folder.path()).unwrap();
        assert!(!internal.serves(&client).await, "{uri}");
        assert_eq!(public.serves(&client).await, is_client, "{uri}");
    }
    internal.stop().await;
    public.stop().await;
}

#[tokio::test]
async fn a_port_with_its_own_authority_proves_no_identity_in_the_cluster() {
    let (servers, old, new) = (Authority::new(), Authority::new(), Authority::new());
    let folder = servers.certify("etcd", GATEWAY, &servers, &old);
    let [certificate, key, trusted] =
        ["etcd.crt", "etcd.key", CLIENT_CA].map(|name| folder.path().join(name));
    let files = PortFiles { certificate, key, client_authorities: Some(trusted.clone()) };
    let security = Security::of_port(&files).unwrap();
    let server = Server::start(Port::Http, &security).await;
    let folders = [&old, &new].map(|it| it.certify(CLIENT, GATEWAY, &servers, it));
    let [of_old, of_new] = folders.each_ref().map(|it| Security::of_client(it.path()).unwrap());
    let chain = Role::Client.read(folders[0].path()).certificates("client.crt").unwrap();
    let loaded = security.0.as_ref().unwrap().loaded();
    assert!(matches!(loaded.server.as_ref().unwrap().identify(&chain), Some((None, Some(_)))));
    // The loss of the file does not open the port.
    fs::remove_file(&trusted).unwrap();
    reload(&security);
    assert!(!server.serves(&Security::of_client_texts(&servers.pem, "", "").unwrap()).await);
    assert!(server.serves(&of_old).await && !server.serves(&of_new).await);
    fs::write(&trusted, &new.pem).unwrap();
    reload(&security);
    assert!(!server.serves(&of_old).await && server.serves(&of_new).await);
    server.stop().await;
}

#[tokio::test]
async fn a_foreign_certificate_is_useless_without_its_key() {
    use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
    use tokio_rustls::rustls::{ALL_VERSIONS, ClientConfig, crypto::ring};
    use tokio_rustls::{TlsAcceptor, TlsConnector};
    #[expect(deprecated, reason = "`ring` is our one library for cryptography")]
    let (authority, provider) = (Authority::new(), Arc::new(ring::default_provider()));
    let folder = authority.certify(NODE, GATEWAY, &authority, &authority);
    authority.issue(folder.path(), PUBLIC, GATEWAY, 4000);
    let [certificate, key, trusted] = ["node.crt", "node.key", CA].map(|it| folder.path().join(it));
    let port = PortFiles { certificate, key, client_authorities: Some(trusted) };
    let loaded = Security::of_port(&port).unwrap().0.unwrap().loaded();
    let server = loaded.server.as_ref().unwrap().settings(Port::Http).unwrap();
    let files = Role::Process.read(folder.path());
    let [own, other] = [NODE, PUBLIC].map(|it| files.certified(it, &provider).unwrap().key);
    for version in ALL_VERSIONS {
        for (signer, is_accepted) in [(&own, true), (&other, false)] {
            let shown = CertifiedKey::new(own.cert.clone(), Arc::clone(&signer.key));
            let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(files.authorities(CA, &mut Vec::new()).unwrap().roots)
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
            let (near, far) = tokio::io::duplex(1 << 16);
            let connect =
                TlsConnector::from(Arc::new(client)).connect("127.0.0.1".try_into().unwrap(), near);
            let (_, accepted) =
                tokio::join!(connect, TlsAcceptor::from(Arc::clone(server)).accept(far));
            assert_eq!(accepted.is_ok(), is_accepted, "{version:?}");
        }
    }
}

#[tokio::test]
async fn an_authority_is_replaced_during_calls() {
    let (old, new) = (Authority::new(), Authority::new());
    let folder = old.certify(NODE, GATEWAY, &old, &old);
    let security = Security::of_process(folder.path()).unwrap();
    let reload = || reload(&security);
    let server = Server::start(Port::Internal, &security).await;
    let channel = server.channel(&security);
    assert!(call(channel.clone()).await);
    let before = security.0.as_ref().unwrap().loaded();
    // The server itself would not accept its new certificate.
    new.issue(folder.path(), NODE, GATEWAY, 4000);
    reload();
    assert!(Arc::ptr_eq(&before, &security.0.as_ref().unwrap().loaded()));
    fs::write(folder.path().join(CA), format!("{}{}", old.pem, new.pem)).unwrap();
    reload();
    assert!(!Arc::ptr_eq(&before, &security.0.as_ref().unwrap().loaded()));
    assert!(call(channel.clone()).await && server.serves(&security).await);
    for file in [CA, CLIENT_CA] {
        fs::write(folder.path().join(file), &new.pem).unwrap();
    }
    let mut removals = security.removals();
    reload();
    security.wait_for_removal(&mut removals).await;
    // The client notices when it makes a call, which it then has not sent yet. Callers repeat such calls.
    let mut failed = 0;
    for _ in 0..10 {
        failed += u32::from(!call(channel.clone()).await);
    }
    assert!(failed <= 1, "{failed} calls failed");
    let outdated = old.certify(NODE, GATEWAY, &old, &old);
    assert!(!server.serves(&Security::of_process(outdated.path()).unwrap()).await);
    server.stop().await;
}

#[test]
fn unusable_certificates_are_named() {
    let authority = Authority::new();
    let folder = authority.certify(NODE, GATEWAY, &authority, &authority);
    let refused = |words: &[&str]| {
        let line = Security::of_process(folder.path()).unwrap_err().to_string();
        assert!(words.iter().all(|word| line.contains(word)) && !line.contains('\n'), "{line}");
    };
    let key = fs::read(folder.path().join("node.key")).unwrap();
    authority.issue(folder.path(), NODE, GATEWAY, 4000);
    fs::write(folder.path().join("node.key"), key).unwrap();
    refused(&["node.key", "node.crt"]);
    authority.issue(folder.path(), NODE, GATEWAY, 2020);
    refused(&["node.crt", "expired", "clock"]);
    authority.issue(folder.path(), NODE, "rangedb://c1/client/ann", 4000);
    refused(&["node.crt", "create-node"]);
    Authority::new().issue(folder.path(), NODE, GATEWAY, 4000);
    refused(&["node.crt", "ca.crt"]);
    let leaf = fs::read_to_string(folder.path().join("node.crt")).unwrap();
    fs::write(folder.path().join(CA), format!("{}{leaf}", authority.pem)).unwrap();
    refused(&["ca.crt", "authority"]);
    fs::write(folder.path().join(CA), Authority::until(2020).pem).unwrap();
    refused(&["ca.crt", "expired"]);
    fs::remove_file(folder.path().join(CA)).unwrap();
    refused(&["ca.crt", "missing", "--certs-dir"]);
}

#[tokio::test]
async fn servers_must_be_of_the_expected_kind() {
    let authority = Authority::new();
    let folder = authority.certify(NODE, GATEWAY, &authority, &authority);
    let own = Security::of_process(folder.path()).unwrap();
    let anonymous = Security::of_client(folder.path()).unwrap();
    let server = Server::start(Port::Applications, &own).await;
    for client in [&own, &anonymous] {
        assert!(!call(server.channel_to(client, ProcessKind::Placement.into())).await);
        assert!(!call(server.channel_to(client, ProcessKind::StorageNode.into())).await);
        assert!(call(server.channel_to(client, ProcessKind::Gateway.into())).await);
        assert!(call(server.channel_to(client, ProcessKinds::ALL)).await);
    }
    server.stop().await;
}

#[tokio::test]
async fn a_shared_host_replaces_only_the_ip_address_of_a_process() {
    let (authority, unknown) = (Authority::new(), Authority::new());
    let folder = authority.certify(CLIENT, "rangedb://c1/client/ann", &authority, &authority);
    let client = Security::of_client(folder.path()).unwrap();
    // Every server is certified for 127.0.0.1 only.
    for (issuer, uri, called, shared, is_accepted) in [
        (&authority, GATEWAY, "127.0.0.2", "127.0.0.1:1", true),
        (&authority, GATEWAY, "127.0.0.1", "localhost:1", true),
        (&authority, GATEWAY, "127.0.0.2", "localhost:1", false),
        (&authority, GATEWAY, "localhost", "127.0.0.1:1", false),
        (&authority, "rangedb://c2/gateway", "127.0.0.2", "127.0.0.1:1", false),
        (&authority, "rangedb://c1/storage-node", "127.0.0.2", "127.0.0.1:1", false),
        (&unknown, GATEWAY, "127.0.0.2", "127.0.0.1:1", false),
    ] {
        let folder = issuer.certify(NODE, uri, issuer, &authority);
        let own = Security::of_process(folder.path()).unwrap();
        let server = Server::start(Port::Applications, &own).await;
        let client = client.with_shared_hosts(&[endpoint(shared).unwrap()]);
        let io = Box::new(TcpStream::connect(&server.address).await.unwrap());
        let outcome = client.connect(io, called, ProcessKind::Gateway.into()).await.map(drop);
        assert_eq!(outcome.is_ok(), is_accepted, "{uri} as {called} beside {shared}: {outcome:?}");
        server.stop().await;
    }
}

#[tokio::test]
async fn a_shared_loopback_host_leads_to_no_gateway_of_another_cluster() {
    let authority = Authority::new();
    let folder = authority.certify(NODE, "rangedb://c2/gateway", &authority, &authority);
    let own = Security::of_process(folder.path()).unwrap();
    let server = Server::start(Port::Applications, &own).await;
    // Without a certificate, the client does not know the name of its cluster.
    let client = Security::of_client_texts(&authority.pem, "", "").unwrap();
    let client = client.with_shared_hosts(&[endpoint("127.0.0.1:1").unwrap()]);
    for (called, is_accepted) in [("127.0.0.1", true), ("127.0.0.2", false)] {
        let io = Box::new(TcpStream::connect(&server.address).await.unwrap());
        let outcome = client.connect(io, called, ProcessKind::Gateway.into()).await.map(drop);
        assert_eq!(outcome.is_ok(), is_accepted, "{called}: {outcome:?}");
    }
    server.stop().await;
}

#[test]
fn long_chains_are_refused_before_they_are_verified() {
    let root = Authority::new();
    let folder = root.certify(NODE, GATEWAY, &root, &root);
    let loaded = Security::of_process(folder.path()).unwrap().0.unwrap().loaded();
    let Some(loaded::ServerSide::Process { authorities, .. }) = &loaded.server else {
        panic!("not a process")
    };
    let (mut issuer, mut intermediates) = (root.issuer, Vec::new());
    for length in 1..=200 {
        // All have the same name, so each may be the issuer of each.
        let (params, key) = (authority_params(), KeyPair::generate().unwrap());
        intermediates.insert(0, params.signed_by(&key, &issuer).unwrap().der().clone());
        issuer = Issuer::new(params, key);
        if ![3, 4, 200].contains(&length) {
            continue;
        }
        let mut params = CertificateParams::default();
        params.subject_alt_names.push(SanType::URI(GATEWAY.try_into().unwrap()));
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        let began = Instant::now();
        let identified = authorities.identify(certificate.der(), &intermediates);
        assert_eq!(identified.is_ok(), length <= 3, "{length}: {identified:?}");
        println!("speed: a chain of {length}: {:?}", began.elapsed());
        if std::env::var_os("RANGEDB_TEST_SPEED").is_some_and(|value| value == "1") {
            assert!(began.elapsed() < Duration::from_millis(500), "{length}");
        }
    }
}

#[test]
fn unusable_files_do_not_replace_those_in_use() {
    let authority = Authority::new();
    let folder = authority.certify(NODE, GATEWAY, &authority, &authority);
    let write = |file: &str, text: &str| fs::write(folder.path().join(file), text).unwrap();
    write("public.crt", "incomplete");
    write(CA, &format!("{}{}", Authority::until(2020).pem, authority.pem));
    let security = Security::of_process(folder.path()).unwrap();
    let loaded = || security.0.as_ref().unwrap().loaded();
    let first = loaded();
    assert!(first.public.is_none());
    for uri in ["rangedb://c2/gateway", "rangedb://c1/placement"] {
        authority.issue(folder.path(), NODE, uri, 4000);
        reload(&security);
        assert!(Arc::ptr_eq(&first, &loaded()), "{uri}");
    }
    authority.issue(folder.path(), NODE, GATEWAY, 4000);
    authority.issue(folder.path(), PUBLIC, GATEWAY, 4000);
    // The files may be incomplete.
    assert!(security.0.as_ref().unwrap().reload());
    assert!(Arc::ptr_eq(&first, &loaded()));
    reload(&security);
    let second = loaded();
    write("public.key", "incomplete");
    authority.issue(folder.path(), NODE, GATEWAY, 4000);
    reload(&security);
    let third = loaded();
    assert!(!Arc::ptr_eq(&second, &third), "the new node certificate is not used");
    let public = [&second, &third].map(|it| &it.public.as_ref().unwrap().key);
    assert!(Arc::ptr_eq(public[0], public[1]));
}

#[tokio::test]
async fn clients_leave_a_server_whose_authority_was_removed() {
    let (old, new) = (Authority::new(), Authority::new());
    let folder = old.certify(NODE, GATEWAY, &old, &old);
    let own = Security::of_process(folder.path()).unwrap();
    let server = Server::start(Port::Applications, &own).await;
    let trusting = tempfile::tempdir().unwrap();
    fs::write(trusting.path().join(CA), &old.pem).unwrap();
    let client = Security::of_client(trusting.path()).unwrap();
    let io = Box::new(TcpStream::connect(&server.address).await.unwrap());
    let mut io = client.connect(io, "127.0.0.1", ProcessKind::Gateway.into()).await.unwrap();
    fs::write(trusting.path().join(CA), &new.pem).unwrap();
    reload(&client);
    // The server itself would close this silent connection later.
    let ended = timeout(Duration::from_secs(5), io.read_to_end(&mut Vec::new())).await;
    ended.expect("the connection ends").unwrap();
    server.stop().await;
}
