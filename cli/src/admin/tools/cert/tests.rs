use super::*;
use crate::support::exit::Exit;
use rangedb_service::grpc::Security;
use std::os::unix::fs::PermissionsExt as _;

fn issuance(out: Option<&Path>) -> Issuance {
    Issuance { out: out.map(Path::to_path_buf), days: 30 }
}

fn node(hosts: &[&str], out: Option<&Path>) -> NodeArguments {
    let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
    NodeArguments { hosts, kinds: vec![ProcessKind::Gateway], issuance: issuance(out) }
}

fn names(dir: &Path, file: &str) -> Vec<String> {
    let all = show::list(dir).unwrap();
    all.into_iter().filter(|found| found.file == file).flat_map(|found| found.names).collect()
}

#[test]
fn processes_and_clients_get_complete_folders_without_the_keys_of_authorities() {
    let folder = tempfile::tempdir().unwrap();
    let (dir, server, client) =
        (folder.path().join("ca"), folder.path().join("server"), folder.path().join("client"));
    create_authorities(&dir, Some("c1".to_owned())).unwrap();
    let again = create_authorities(&dir, None).unwrap_err();
    assert_eq!(again.exit, Exit::Usage);
    assert!(again.message.contains("--add"), "{again}");

    create_node(&dir, node(&["db.example", "10.0.0.1", "::1"], Some(&server))).unwrap();
    let expected = ["db.example", "10.0.0.1", "::1", "rangedb://c1/gateway"];
    assert_eq!(names(&server, "node.crt"), expected);
    create_client(&dir, "alice".to_owned(), &issuance(Some(&client))).unwrap();
    assert_eq!(names(&client, "client.crt"), ["rangedb://c1/client/alice"]);

    let files = |dir: &Path| {
        let mut names: Vec<_> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    assert_eq!(files(&server), ["ca.crt", "client-ca.crt", "node.crt", "node.key"]);
    assert_eq!(files(&client), ["ca.crt", "client.crt", "client.key"]);
    for key in [dir.join("ca.key"), dir.join("client-ca.key"), server.join("node.key")] {
        assert_eq!(std::fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert!(Security::of_client(&client).unwrap().is_enabled());
    assert!(Security::of_process(&server).unwrap().is_enabled());
}

#[test]
fn a_rotation_keeps_the_cluster_and_signs_with_the_new_authority() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    create_authorities(dir, None).unwrap();
    let old = Authority::load(dir, PROCESSES).unwrap();
    add_authorities(dir).unwrap();
    let new = Authority::load(dir, PROCESSES).unwrap();
    assert_eq!(new.cluster, old.cluster);
    assert_ne!(new.certificate, old.certificate);
    let trusted = pem::read(&dir.join("ca.crt")).unwrap();
    assert_eq!(trusted, [old.certificate, new.certificate.clone()]);

    create_node(dir, node(&[], None)).unwrap();
    let issuer = |text: &str| pem::parse(text, |parsed| parsed.issuer().to_string()).unwrap();
    let signed = pem::read(&dir.join("node.crt")).unwrap();
    assert_eq!(issuer(&signed[0]), issuer(&new.certificate));

    retire_authorities(dir).unwrap();
    assert_eq!(pem::read(&dir.join("ca.crt")).unwrap(), [new.certificate]);
    assert_eq!(pem::read(&dir.join("client-ca.crt")).unwrap().len(), 1);
}

#[test]
fn malformed_names_are_refused() {
    for text in ["db.example", "*.db.example", "::1", "10.0.0.1"] {
        assert!(host(text).is_ok(), "{text}");
    }
    for text in ["", "a:8081", "[::1]", "a b", "http://a"] {
        assert!(host(text).is_err(), "{text}");
    }
    assert!(cluster_name("prod-1").is_ok() && cluster_name("a/b").is_err());
    assert!(cluster_name(&authority::random_cluster_name()).is_ok());
}
