//! Converts `x-ready`.

use std::collections::BTreeSet;

use skep_model::ServiceSpec;
use skep_model::port::Protocol;
use skep_model::readiness::{Probe, ReadinessCheck};

use crate::extensions::shape::{Form, Located};
use crate::extensions::syntax::ReadyKeys;

/// Returns the check of a service. `spec` must have its routes and ports.
pub(crate) fn convert(keys: &Located<ReadyKeys>, spec: &ServiceSpec) -> anyhow::Result<Box<ReadinessCheck>> {
    let ReadyKeys { path, port, test, interval, timeout, retries } = &keys.value;
    let probe = match (path, test) {
        (Some(path), None) => {
            let port = port.or_else(|| only_port(spec));
            let port = port.ok_or_else(|| keys.error("set the port on which the container serves the path"))?;
            Probe::Http { port, path: path.clone() }
        }
        (None, Some(_)) if port.is_some() => return Err(keys.error("port only has an effect with path")),
        (None, Some(test)) => Probe::Command(command(test)),
        (Some(_), Some(_)) | (None, None) => return Err(keys.error("set either path or test")),
    };
    let check = ReadinessCheck { probe, interval: *interval, timeout: *timeout, retries: retries.map(u32::from) };
    check.validate().map_err(|reason| keys.error(reason))?;
    Ok(Box::new(check))
}

/// Returns the container's port if all routes and published TCP ports lead to the same one.
fn only_port(spec: &ServiceSpec) -> Option<u16> {
    let tcp = spec.mesh_ports().filter(|(protocol, _)| *protocol == Protocol::Tcp);
    let ports: BTreeSet<u16> = tcp.map(|(_, port)| port).collect();
    ports.first().copied().filter(|_| ports.len() == 1)
}

fn command(test: &Form<String, Vec<String>>) -> Vec<String> {
    let in_shell = |script: &str| vec!["/bin/sh".to_owned(), "-c".to_owned(), script.to_owned()];
    match test {
        Form::Short(script) => in_shell(script),
        Form::Long(words) => match words.split_first() {
            Some((kind, rest)) if kind == "CMD" => rest.to_vec(),
            Some((kind, rest)) if kind == "CMD-SHELL" => in_shell(&rest.join(" ")),
            Some(_) | None => words.clone(),
        },
    }
}
