//! Finds out which kinds of network interface the kernel supports.

use std::io;

use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::{LinkBridge, LinkVeth, LinkVxlan};

use crate::{Netlink, on_own_thread};

/// Returns the kinds of network interface that containers need but the kernel does not support.
///
/// Creates one of each in a new network namespace, which the kernel then deletes.
///
/// # Errors
///
/// Returns an error if no network namespace can be created, for example without root privileges.
pub async fn missing_link_kinds() -> io::Result<Vec<&'static str>> {
    let runtime = tokio::runtime::Handle::current();
    let netlink = on_own_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let _guard = runtime.enter();
        Netlink::open()
    })
    .await?;
    let links: [(&str, LinkMessage); 3] = [
        ("bridge", LinkBridge::new("bridge0").build()),
        ("veth", LinkVeth::new("veth0", "veth1").build()),
        ("vxlan", LinkVxlan::new("vxlan0", 1).build()),
    ];
    let mut missing = Vec::new();
    for (kind, link) in links {
        if netlink.handle().link().add(link).execute().await.is_err() {
            missing.push(kind);
        }
    }
    Ok(missing)
}
