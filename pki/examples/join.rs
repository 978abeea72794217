//! Lets a worker join a cluster. Both sides run in this process, so function calls replace the network.

#![allow(clippy::print_stdout, reason = "the example prints the new identity")]

use std::error::Error;
use std::time::{Duration, SystemTime};

use skep_model::{ClusterId, NodeId, NodeRole};
use skep_pki::{CaDigest, JoinToken, PendingIdentity, RootAuthority, Serial, Subject};

const VALIDITY: Duration = Duration::from_hours(90 * 24);

fn main() -> Result<(), Box<dyn Error>> {
    let now = SystemTime::now();

    // The first manager creates the root CA and a join token. A user copies the token to the new node.
    let (root, _root_key) = RootAuthority::generate(now)?;
    let token = JoinToken::generate(root.digest());
    let copied_token: JoinToken = token.expose().parse()?;

    // The node fetches the root certificate, and trusts it because the token contains its digest.
    let root_pem = root.certificate_pem();
    assert_eq!(CaDigest::from_pem(root_pem), copied_token.ca_digest());

    // The node generates a key, and sends a certificate request with the token.
    let pending = PendingIdentity::generate()?;
    let request = pending.request_pem()?;

    // The manager checks the token, and decides who the node is.
    assert!(token.matches(&copied_token));
    let subject = Subject { node: NodeId::random(), role: NodeRole::Worker, cluster: ClusterId::random() };
    let certificate = root.sign(&request, subject, Serial::default(), VALIDITY, now)?;

    // The node now has an identity, which its peers read from the certificate.
    let peer = pending.certified(&certificate, root_pem)?.peer;
    println!("node {} has joined cluster {} as a {:?}", peer.node(), peer.cluster(), peer.role());
    assert_eq!(peer.subject, subject);
    Ok(())
}

#[test]
fn example_runs() {
    main().unwrap();
}
