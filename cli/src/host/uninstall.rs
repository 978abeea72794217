//! `skep uninstall`

use anyhow::Context as _;

use super::shutdown::RootsArgs;
use crate::confirmation::confirm;
use crate::output::{print_line, print_prose};

#[derive(clap::Args)]
pub(crate) struct UninstallArgs {
    /// Also delete all data: images, volumes, containers and the node's keys
    #[arg(long)]
    discard_data: bool,
    /// Also delete the binary, its systemd unit, shell completions and manual pages
    #[arg(long)]
    delete_program: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    roots: RootsArgs,
}

pub(crate) fn run(args: UninstallArgs) -> anyhow::Result<()> {
    let roots = args.roots.find()?;
    if roots.has_cluster_data() {
        print_prose(
            "This host is a node of a cluster. If the cluster has other managers, remove the node there with 'skep node \
             rm'. If this is the only manager, the workers keep running but can no longer be managed.",
        )?;
    }
    let what = "the daemon and all containers and networks of this host";
    let data = format!("all data in {}", roots.data.display());
    let mut what = vec![what];
    if args.discard_data {
        what.push(data.as_str());
    }
    if args.delete_program {
        what.push("the program");
    }
    confirm(args.yes, &format!("This removes {}.", what.join(", ")))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Uninstalling continues even if standard output is closed.
    let report = |text: &str| drop(print_line(text));
    runtime.block_on(skep_daemon::uninstall(&roots, args.discard_data, &report)).context("uninstall is incomplete")?;
    if args.delete_program {
        super::setup::remove_files()?;
        let has_config = std::path::Path::new("/etc/skep").exists();
        print_line(if has_config {
            "Deleted the program. Its configuration remains in /etc/skep."
        } else {
            "Deleted the program."
        })
    } else {
        print_prose("Kept the program itself, its configuration in /etc/skep, and its service file.")
    }
}
