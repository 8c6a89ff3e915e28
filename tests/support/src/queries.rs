//! Runs queries over gRPC, without the retries and conversions of a client.

use rangedb_client::proto::queries_client::QueriesClient;
use rangedb_client::proto::{QueryRequest, QueryStatistics};
use tonic::transport::{Channel, Endpoint};
use tonic::{IntoRequest, Status};

/// A whole result.
#[derive(Debug, Default)]
pub struct QueryResult {
    pub columns: Vec<String>,
    /// Each with commas between its cells.
    pub rows: Vec<String>,
    pub version: u64,
    pub statistics: QueryStatistics,
}

/// A connection to a gateway without TLS, which is opened when it is used.
pub fn channel(address: &str) -> anyhow::Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_lazy())
}

pub fn request(sql: &str) -> QueryRequest {
    QueryRequest { sql: sql.to_owned(), ..QueryRequest::default() }
}

/// Reads all responses. Panics if they break the protocol.
pub async fn run(
    channel: &Channel,
    request: impl IntoRequest<QueryRequest>,
) -> Result<QueryResult, Status> {
    let mut rpc = QueriesClient::new(channel.clone()).max_decoding_message_size(48 << 20);
    let mut responses = rpc.query(request).await?.into_inner();
    let (mut result, mut statistics) = (QueryResult::default(), None);
    while let Some(response) = responses.message().await? {
        let is_first = result.version == 0;
        assert!(statistics.is_none(), "a response follows the statistics");
        assert_eq!(is_first, !response.columns.is_empty(), "only the first response has columns");
        assert!(is_first || response.version == result.version, "the version has changed");
        result.columns.extend(response.columns);
        result.rows.extend(response.rows.iter().map(|row| row.cells.join(",")));
        (result.version, statistics) = (response.version, response.statistics);
    }
    Ok(QueryResult { statistics: statistics.expect("the last response has statistics"), ..result })
}
