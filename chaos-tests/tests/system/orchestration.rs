//! Tests how services, jobs and stacks become tasks.

mod jobs;
mod platforms;
mod ready_checks;
mod scaling;
mod services;
mod stacks;
mod templates;
