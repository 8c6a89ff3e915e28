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
                $crate::metrics!(@$kind $name, $help $(, $argument)*).expect("every metric has a unique name")
            });
        )+

        /// Registers every metric at zero.
        #[allow(dead_code, reason = "some metrics are exported only once they are used")]
        pub fn register() {
            $(
                std::sync::LazyLock::force(&$metric);
                $($values.into_iter().for_each(|value| drop($metric.with_label_values(&[value])));)?
            )+
        }
    };
    (@IntCounter $($argument:expr),+) => { prometheus::register_int_counter!($($argument),+) };
    (@IntCounterVec $($argument:expr),+) => { prometheus::register_int_counter_vec!($($argument),+) };
    (@IntGauge $($argument:expr),+) => { prometheus::register_int_gauge!($($argument),+) };
    (@IntGaugeVec $($argument:expr),+) => { prometheus::register_int_gauge_vec!($($argument),+) };
    (@Counter $($argument:expr),+) => { prometheus::register_counter!($($argument),+) };
    (@CounterVec $($argument:expr),+) => { prometheus::register_counter_vec!($($argument),+) };
    (@Gauge $($argument:expr),+) => { prometheus::register_gauge!($($argument),+) };
    (@GaugeVec $($argument:expr),+) => { prometheus::register_gauge_vec!($($argument),+) };
    (@Histogram $($argument:expr),+) => { prometheus::register_histogram!($($argument),+) };
    (@HistogramVec $($argument:expr),+) => { prometheus::register_histogram_vec!($($argument),+) };
}
