//! Endpoints for `skep status` and `skep why`.

use axum::Json;
use skep_api_types::monitoring::Explanation;
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_monitoring::problems::{ProblemQuery, explanation};

pub(super) async fn explain(state: State, Query(query): Query<ProblemQuery>) -> Result<Json<Explanation>, ApiError> {
    explanation(&state, query).await.map(Json)
}
