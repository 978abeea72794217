//! Tests applications: deploying Compose files, releases, previews and everyday commands.

mod applications;
mod compose_settings;
mod container_lives;
mod everyday;
mod examples;
mod git;
mod habits;
mod life_cycles;
mod operations;
mod ordinary_files;
mod previews;
mod programs;
mod rehearsals;
mod releases;
mod risks;
