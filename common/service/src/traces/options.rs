//! Where traces go and which calls are traced: RangeDB's own settings, and OpenTelemetry's variables where those are
//! not given (OpenTelemetry specification, "Environment Variable Specification" and "OTLP Exporter").
//!
//! The exporter reads the variables for headers and compression itself. An empty variable counts as not set, and one
//! with an invalid value is logged and ignored.

use super::sampler::SamplingRule;
use std::collections::BTreeMap;
use std::time::Duration;

/// By default, one in this many calls is traced.
pub(crate) const TRACE_ONE_IN: u64 = 1000;
const DEFAULT_ENDPOINT: &str = "http://localhost:4317";
/// The precision of a sampler's ratio.
const RATIO_STEPS: u64 = 1_000_000_000;

/// How a process traces.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TraceOptions {
    pub(super) endpoint: String,
    pub(super) sampling: SamplingRule,
    /// They replace the attributes that the process gives itself.
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) export_timeout: Option<Duration>,
    pub(super) export_interval: Option<Duration>,
}

struct Variables<'a>(&'a dyn Fn(&str) -> Option<String>);

impl TraceOptions {
    /// `None` if the process sends no traces. `endpoint` and `one_in` are its own settings.
    pub(crate) fn read(
        endpoint: Option<&str>,
        one_in: Option<u64>,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Option<Self> {
        let variables = Variables(variable);
        if is_true(variables.get("OTEL_SDK_DISABLED")) {
            return None;
        }
        let endpoint = endpoint.map(str::to_owned).or_else(|| variables.endpoint())?;
        let sampling = one_in.map(SamplingRule::one_in).or_else(|| variables.sampling());
        Some(Self {
            endpoint,
            sampling: sampling.unwrap_or(SamplingRule::one_in(TRACE_ONE_IN)),
            attributes: variables.attributes(),
            export_timeout: milliseconds(variables.of_exporter("TIMEOUT")),
            export_interval: milliseconds(variables.get("OTEL_BSP_SCHEDULE_DELAY")),
        })
    }
}

impl Variables<'_> {
    fn get(&self, name: &str) -> Option<String> {
        (self.0)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// The variable for traces wins over that for all signals.
    fn of_exporter(&self, option: &str) -> Option<String> {
        let for_traces = self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"));
        for_traces.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    fn endpoint(&self) -> Option<String> {
        let exporters = self.get("OTEL_TRACES_EXPORTER").map(|list| list.to_lowercase());
        let endpoint = match &exporters {
            None => self.of_exporter("ENDPOINT")?,
            Some(list) if list.split(',').any(|name| name.trim() == "otlp") => {
                self.of_exporter("ENDPOINT").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned())
            }
            Some(list) if list == "none" => return None,
            Some(exporters) => {
                tracing::warn!(exporters, "no traces are sent: OTEL_TRACES_EXPORTER must be otlp");
                return None;
            }
        };
        let protocol = self.of_exporter("PROTOCOL");
        if let Some(protocol) = protocol.filter(|it| !it.eq_ignore_ascii_case("grpc")) {
            tracing::warn!(
                protocol,
                "no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL must be grpc"
            );
            return None;
        }
        let is_plain = !endpoint.contains("://") && is_true(self.of_exporter("INSECURE"));
        Some(if is_plain { format!("http://{endpoint}") } else { endpoint })
    }

    fn sampling(&self) -> Option<SamplingRule> {
        let sampler = self.get("OTEL_TRACES_SAMPLER")?.to_lowercase();
        let root = sampler.strip_prefix("parentbased_");
        let chosen = match root.unwrap_or(&sampler) {
            "always_on" => RATIO_STEPS,
            "always_off" => 0,
            "traceidratio" => (self.ratio() * RATIO_STEPS as f64).round() as u64,
            _ => {
                tracing::warn!(sampler, "ignored OTEL_TRACES_SAMPLER: the sampler is unknown");
                return None;
            }
        };
        Some(SamplingRule { chosen, of: RATIO_STEPS, follows_caller: root.is_some() })
    }

    fn ratio(&self) -> f64 {
        let Some(text) = self.get("OTEL_TRACES_SAMPLER_ARG") else { return 1.0 };
        text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio)).unwrap_or_else(|| {
            tracing::warn!(text, "ignored OTEL_TRACES_SAMPLER_ARG: it must be from 0 to 1");
            1.0
        })
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        let list = self.get("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
        let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(name, value)| (percent_decoded(name), percent_decoded(value)));
        let service = self.get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name));
        pairs.chain(service).collect()
    }
}

fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn milliseconds(value: Option<String>) -> Option<Duration> {
    let text = value?;
    let parsed = text.parse::<u32>().ok().filter(|number| *number > 0);
    if parsed.is_none() {
        tracing::warn!(
            text,
            "ignored an OTEL variable that must be a positive number of milliseconds"
        );
    }
    parsed.map(|number| Duration::from_millis(number.into()))
}

fn percent_decoded(text: &str) -> String {
    percent_encoding::percent_decode_str(text.trim()).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` are separated by spaces, and lack the prefix `OTEL_`.
    fn read(own: Option<&str>, one_in: Option<u64>, variables: &str) -> Option<TraceOptions> {
        let variable = |name: &str| {
            let mut pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find(|(short, _)| format!("OTEL_{short}") == name).map(|pair| pair.1.to_owned())
        };
        TraceOptions::read(own, one_in, &variable)
    }

    #[test]
    fn the_most_specific_endpoint_is_used() {
        let all = "EXPORTER_OTLP_ENDPOINT=http://all";
        for (own, more, expected) in [
            (None, "", Some("http://all")),
            (None, "EXPORTER_OTLP_TRACES_ENDPOINT=", Some("http://all")),
            (None, "EXPORTER_OTLP_TRACES_ENDPOINT=http://traces", Some("http://traces")),
            (
                None,
                "EXPORTER_OTLP_TRACES_ENDPOINT=a:1 EXPORTER_OTLP_INSECURE=true",
                Some("http://a:1"),
            ),
            (None, "TRACES_EXPORTER=none", None),
            (None, "EXPORTER_OTLP_PROTOCOL=http/protobuf", None),
            (Some("http://own"), "EXPORTER_OTLP_PROTOCOL=http/protobuf", Some("http://own")),
            (Some("http://own"), "SDK_DISABLED=TRUE", None),
        ] {
            let endpoint = read(own, None, &format!("{all} {more}")).map(|it| it.endpoint);
            assert_eq!(endpoint.as_deref(), expected, "{more}");
        }
        assert_eq!(read(None, None, "SERVICE_NAME=a"), None);
        assert_eq!(read(None, None, "TRACES_EXPORTER=otlp").unwrap().endpoint, DEFAULT_ENDPOINT);
    }

    #[test]
    fn the_service_name_wins_over_the_attributes() {
        let attributes = |variables: &str| read(Some("e"), None, variables).unwrap().attributes;
        let listed = "RESOURCE_ATTRIBUTES=service.name=a,team=x%2C%20y%,odd";
        assert_eq!(attributes(listed)["service.name"], "a");
        assert_eq!(attributes(listed)["team"], "x, y%");
        assert_eq!(attributes(&format!("{listed} SERVICE_NAME=b"))["service.name"], "b");
    }

    #[test]
    fn a_sampler_applies_unless_the_setting_is_given() {
        let rule = |one_in, variables| read(Some("e"), one_in, variables).unwrap().sampling;
        let quarter = "TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.25";
        let (of, follows_caller) = (RATIO_STEPS, true);
        assert_eq!(rule(None, quarter), SamplingRule { chosen: of / 4, of, follows_caller });
        assert_eq!(rule(Some(7), quarter), SamplingRule::one_in(7));
        assert_eq!(rule(None, "TRACES_SAMPLER=xray"), SamplingRule::one_in(TRACE_ONE_IN));
        let off = rule(None, "TRACES_SAMPLER=always_off");
        assert_eq!((off.chosen, off.follows_caller), (0, false));
    }
}
