//! Records each call of the public interface in the metrics exactly once, however it ends.

use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::{Method, record_request};
use tokio::time::Instant;
use tonic::{Code, Response, Status};

/// A call in progress. If it is dropped before it has finished, it is recorded as cancelled: the client disconnected
/// or its deadline expired.
pub struct CallTimer {
    method: Method,
    began: Instant,
    code: Code,
}

impl CallTimer {
    pub fn start(method: Method) -> Self {
        Self { method, began: Instant::now(), code: Code::Cancelled }
    }

    /// Records the call, and converts a failure into a status.
    pub fn finish<T>(self, result: Result<T, Failure>) -> Result<Response<T>, Status> {
        self.record(result.as_ref().map_or_else(Failure::code, |_| Code::Ok));
        Ok(Response::new(result?))
    }

    /// Records the call with its final code.
    pub fn record(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        record_request(self.method, self.code, self.began.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recorded calls with this code, of a method that no other test uses.
    fn counted(code: &str) -> f64 {
        let families = prometheus::gather();
        let family = families.iter().find(|it| it.get_name() == "rangedb_gateway_requests_total");
        let metrics = family.map(|family| family.get_metric()).unwrap_or_default();
        let wanted = |metric: &&prometheus::proto::Metric| {
            let labels: Vec<_> = metric.get_label().iter().map(|label| label.get_value()).collect();
            labels.contains(&"commit_status") && labels.contains(&code)
        };
        metrics.iter().find(wanted).map_or(0.0, |metric| metric.get_counter().get_value())
    }

    #[tokio::test]
    async fn a_call_whose_client_disconnects_counts_as_cancelled() {
        let start = || CallTimer::start(Method::CommitStatus);
        let before = ["ok", "cancelled", "unavailable"].map(counted);
        let call = start();
        let served = async move {
            std::future::pending::<()>().await;
            call.finish(Ok(()))
        };
        let gone = tokio::time::timeout(std::time::Duration::from_millis(1), served).await;
        assert!(gone.is_err());
        assert!(start().finish(Ok(())).is_ok());
        let away = Failure::PlacementUnavailable { why: String::new() };
        assert!(start().finish::<()>(Err(away)).is_err());
        let after = ["ok", "cancelled", "unavailable"].map(counted);
        assert_eq!(after, before.map(|count| count + 1.0));
    }
}
