//! The options of `skep preview settings` that limit each preview.

use skep_model::preview::PreviewLimits;
use skep_model::route::AddressRange;
use skep_model::units::ByteSize;

use crate::commands::values::{optional_size, replace};
use crate::output::print_line;

#[derive(clap::Args)]
pub(super) struct LimitArgs {
    /// Memory of each task, from its next deployment on [default: 1g]
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// Processes and threads of each task, from its next deployment on [default: 1024]
    #[arg(long, value_name = "NUMBER")]
    processes: Option<u32>,
    /// Disk space for the containers and volumes of a preview, on each node [default: 10g]
    #[arg(long, value_name = "SIZE")]
    disk: Option<String>,
    /// Tasks of a preview [default: 20]
    #[arg(long, value_name = "NUMBER")]
    tasks: Option<u32>,
    /// Host names of a preview [default: 5]
    #[arg(long, value_name = "NUMBER")]
    hosts: Option<u32>,
    /// Deploy previews only to the nodes that satisfy a constraint, such as node.role==worker
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_add: Vec<String>,
    /// Remove such a constraint
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// Let previews and their builds reach a private address, a subnet or a node, such as 10.0.5.0/24
    #[arg(long, value_name = "ADDRESS")]
    address_add: Vec<AddressRange>,
    /// Take that permission back
    #[arg(long, value_name = "ADDRESS")]
    address_rm: Vec<AddressRange>,
}

impl LimitArgs {
    pub(super) fn apply(self, mut limits: PreviewLimits) -> anyhow::Result<PreviewLimits> {
        let size = |text: Option<String>| text.map(|text| optional_size(Some(&text)).map(ByteSize)).transpose();
        replace(&mut limits.memory, size(self.memory)?);
        replace(&mut limits.disk, size(self.disk)?);
        replace(&mut limits.processes, self.processes);
        replace(&mut limits.tasks, self.tasks);
        replace(&mut limits.hosts, self.hosts);
        edit(&mut limits.constraints, self.constraint_add, &self.constraint_rm)?;
        edit(&mut limits.allowed_addresses, self.address_add, &self.address_rm)?;
        Ok(limits)
    }
}

fn edit<T: PartialEq + std::fmt::Display>(list: &mut Vec<T>, added: Vec<T>, removed: &[T]) -> anyhow::Result<()> {
    if let Some(missing) = removed.iter().find(|item| !list.contains(item)) {
        anyhow::bail!("cannot remove {missing}: the settings do not have it");
    }
    list.retain(|item| !removed.contains(item));
    for item in added {
        if !list.contains(&item) {
            list.push(item);
        }
    }
    Ok(())
}

pub(super) fn print(limits: &PreviewLimits) -> anyhow::Result<()> {
    let PreviewLimits { memory, processes, disk, tasks, hosts, constraints, allowed_addresses } = limits;
    print_line(&format!("Each has:  {tasks} tasks, {hosts} host names, {disk} of disk space on a node"))?;
    print_line(&format!("Each task: {memory} of memory, {processes} processes"))?;
    print_line(&format!(
        "Nodes:     {}",
        if constraints.is_empty() { "all".to_owned() } else { constraints.join(", ") }
    ))?;
    let further: String = allowed_addresses.iter().map(|range| format!(", {range}")).collect();
    print_line(&format!("Reach:     the internet{further}"))
}
