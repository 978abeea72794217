//! Stores the first deployment of a preview while its data is prepared, so that no client has to wait for that.

use skep_model::preview::{PendingDeployment, Preview, PreviewData};
use skep_model::user::Principal;
use skep_model::{Application, ObjectKey, ReleaseId, SecretBytes, Timestamp, encoding};
use skep_tables::{Tables, Transaction};

use crate::applications::deployment::transaction_for;
use crate::applications::{Deployment, backup_tests, temporary};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Returns whether a deployment is for a preview that has to get its data first.
pub(crate) fn wants_data(tables: &Tables, deployment: &Deployment) -> bool {
    let preview = tables.applications.by_name(&deployment.application).and_then(|application| application.preview());
    preview.is_some_and(|preview| matches!(preview.data, PreviewData::Wanted(_)))
}

/// Checks such a deployment with the rights of `principal`, stores it, and starts the restore.
pub(crate) fn deploy_after_data(
    draft: &mut Draft<'_>,
    principal: Principal,
    deployment: &Deployment,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let name = &deployment.application;
    plan_deployment(tables, principal, deployment, draft.now())?;
    let mut application = Application::clone(tables.applications.by_name(name).expect("`wants_data` has found it"));

    // A service or a secret of the branch would meet the data before that is cleaned.
    let mut owned = tables.objects().filter(|object| object.owner() == Some(application.owner()));
    if owned.any(|object| object.key() != ObjectKey::Application(application.id)) {
        return Err(ControlError::invalid(format!(
            "{name} is not empty, so it cannot get data: run 'skep preview down' first"
        )));
    }

    // An admin may have changed the permission during the builds.
    let withdrawn =
        || ControlError::forbidden(format!("{name} may no longer get that data: see 'skep preview settings'"));
    let grant =
        application.original().and_then(|id| tables.applications.get(id)?.preview_settings.as_ref()?.data.as_ref());
    let preview = application.preview_mut().expect("`wants_data` has found it");
    let grant = grant.filter(|grant| preview.data == PreviewData::Wanted(grant.source)).ok_or_else(withdrawn)?;
    let source = tables.applications.get(grant.source).ok_or_else(withdrawn)?;

    preview.data = PreviewData::Preparing;
    let user = principal.user();
    preview.pending = Some(PendingDeployment { user, request: SecretBytes::new(encoding::encode(deployment)) });
    draft.put(application.clone())?;
    temporary::fill(draft, source, application)
        .and_then(|copy| backup_tests::start_restore(draft, source, copy, grant.cleaning.clone()))
        .map_err(|error| ControlError::new(error.reason, format!("cannot get the data of {}: {error}", source.name)))
}

/// Carries out the stored deployment after the preparation has ended, or drops it if that has failed.
pub(super) fn resume(draft: &mut Draft<'_>, application: &Application, preview: &Preview) -> Result<(), ControlError> {
    let mut next = preview.clone();
    if let (Some(pending), PreviewData::Backup(_)) = (next.pending.take(), &preview.data) {
        let deployed = draft.change(|tables, tx| {
            let deployment = encoding::decode(pending.request.expose()).map_err(ControlError::invalid)?;
            *tx = plan_deployment(tables, pending.user.map_or(Principal::Root, Principal::User), &deployment, tx.at)?;
            Ok(())
        });
        // A stopped preview keeps its data for the next attempt.
        next.stop_reason = deployed.err().map(|error| format!("its deployment was refused: {error}"));
    }
    let current = draft.tables().applications.get(application.id).expect("a deployment keeps its application");
    draft.put(current.with_preview(next))
}

fn plan_deployment(
    tables: &Tables,
    principal: Principal,
    deployment: &Deployment,
    now: Timestamp,
) -> Result<Transaction, ControlError> {
    let (transaction, notes) = transaction_for(tables, principal, ReleaseId::random(), deployment, now)?;
    if notes.needs_client() {
        return Err(ControlError::invalid("the volumes have changed in the meantime: deploy again"));
    }
    Ok(transaction)
}
