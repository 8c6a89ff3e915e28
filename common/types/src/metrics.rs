//! Declares metrics of the default registry. The calling crate depends on `prometheus`.

/// Declares a static for each metric, and a function `register` that exports them all at zero. A metric has its type,
/// its name with the further arguments of that type, and its help. `for` lists the values of its only label that are
/// exported from the start.
#[macro_export]
macro_rules! metrics {
    ($(
        $(#[$doc:meta])*
        $visibility:vis static $metric:ident: $kind:ident($name:literal $(, $argument:expr)*)
            $(for $values:expr)?, $help:expr;
    )+) => {
        $(
            $(#[$doc])*
            $visibility static $metric: std::sync::LazyLock<prometheus::$kind> = std::sync::LazyLock::new(|| {
                // prometheus's macros do the same, with three more functions for each metric.
                let metric = $crate::metrics!(@$kind $name, $help $(, $argument)*).expect("every metric is valid");
                prometheus::register(Box::new(metric.clone())).expect("every metric has a unique name");
                metric
            });
        )+

        /// Registers every metric at zero.
        #[allow(dead_code, reason = "some metrics are exported only once they are used")]
        pub fn register() {
            $(
                std::sync::LazyLock::force(&$metric);
                $(for value in $values {
                    drop($metric.with_label_values(&[value]));
                })?
            )+
        }
    };
    (@Histogram $name:expr, $help:expr, $buckets:expr) => {
        prometheus::Histogram::with_opts(prometheus::HistogramOpts::new($name, $help).buckets($buckets))
    };
    (@HistogramVec $name:expr, $help:expr, $labels:expr, $buckets:expr) => {
        prometheus::HistogramVec::new(prometheus::HistogramOpts::new($name, $help).buckets($buckets), $labels)
    };
    (@$kind:ident $name:expr, $help:expr) => { prometheus::$kind::new($name, $help) };
    (@$kind:ident $name:expr, $help:expr, $labels:expr) => {
        prometheus::$kind::new(prometheus::Opts::new($name, $help), $labels)
    };
}
