//! `skep backup plan`

use skep_api_types::managed_volume::{ManagedVolume, ManagedVolumeList, ShorterPlan};

use crate::client::{Client, escape};
use crate::commands::volume::copies::VOLUMES_PATH;
use crate::confirmation::confirm;
use crate::operations::print_escaped;
use crate::output::OutputArg;

#[derive(clap::Args)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    format: OutputArg,
    /// Change to the shorter plan that the deployed x-backup asks for
    #[arg(long, requires = "volumes", conflicts_with = "format")]
    shorten: bool,
    /// Do not ask for confirmation
    #[arg(short, long, requires = "shorten")]
    yes: bool,
    /// Names of the volumes [default: all]
    volumes: Vec<String>,
}

pub(super) async fn run(client: &Client, args: PlanArgs) -> anyhow::Result<()> {
    let mut volumes: Vec<ManagedVolume> = Vec::new();
    for name in &args.volumes {
        volumes.push(client.get(&format!("{VOLUMES_PATH}/{}", escape(name))).await?);
    }
    if volumes.is_empty() {
        volumes = client.get::<ManagedVolumeList>(VOLUMES_PATH).await?.volumes;
        volumes.retain(ManagedVolume::is_recorded);
    }
    for volume in &volumes {
        if args.shorten {
            shorten(client, volume, args.yes).await?
        } else if args.format.is_for_people() {
            print(volume)?
        } else {
            args.format.print(volume)?
        }
    }
    Ok(())
}

fn print(ManagedVolume { name, backup_plan, shorter_plan, .. }: &ManagedVolume) -> anyhow::Result<()> {
    print_escaped(&format!("{name}: {backup_plan}"))?;
    let Some(ShorterPlan { plan, .. }) = shorter_plan else { return Ok(()) };
    print_escaped(&format!("  Its services ask for: {plan}"))?;
    print_escaped(&format!("  To change to that:    skep backup plan --shorten {name}"))
}

async fn shorten(client: &Client, volume: &ManagedVolume, is_confirmed: bool) -> anyhow::Result<()> {
    let ManagedVolume { name, backup_plan, backup_count, .. } = volume;
    let Some(shorter @ ShorterPlan { plan, expired_backups }) = &volume.shorter_plan else {
        return print_escaped(&format!("Volume {name} has the plan that its services ask for: {backup_plan}"));
    };
    let question = format!(
        "Volume {name} has:  {backup_plan}\nIt gets:  {plan}\nThis deletes {expired_backups} of its {backup_count} \
         backups for good."
    );
    confirm(is_confirmed, &question)?;
    client.update(&format!("{VOLUMES_PATH}/{}/backup-plan", escape(name)), shorter).await?;
    print_escaped(&format!("{name}: {plan}"))
}
