"""Parts that run only if they are chosen, and whose figures the benchmarks do not show."""
