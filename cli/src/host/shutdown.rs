//! `skep shutdown`

use std::path::PathBuf;

use skep_config::Roots;

use crate::output::print_line;

#[derive(clap::Args)]
pub(crate) struct ShutdownArgs {
    #[command(flatten)]
    roots: RootsArgs,
}

/// The flags that select a daemon of this host.
#[derive(clap::Args)]
pub(super) struct RootsArgs {
    /// Data root of the daemon [default: data-root of the configuration file, or /var/lib/skep]
    #[arg(long, value_name = "DIR")]
    data_root: Option<PathBuf>,
    /// Exec root of the daemon [default: exec-root of the configuration file, or /run/skep]
    #[arg(long, value_name = "DIR")]
    exec_root: Option<PathBuf>,
    /// Configuration file of the daemon [default: /etc/skep/daemon.json, if it exists]
    #[arg(long, value_name = "FILE")]
    config_file: Option<PathBuf>,
}

impl RootsArgs {
    pub(super) fn find(self) -> anyhow::Result<Roots> {
        Ok(Roots::find(self.data_root, self.exec_root, self.config_file)?)
    }
}

pub(crate) fn run(args: ShutdownArgs) -> anyhow::Result<()> {
    let count = skep_daemon::shut_down(&args.roots.find()?)?;
    print_line(&format!("Stopped {count} containers."))
}
