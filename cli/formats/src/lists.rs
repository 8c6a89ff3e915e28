//! Builds lists in the way that compiles least.

pub trait MapToVec: Iterator + Sized {
    /// As `map` and `collect`, which compile 15 to 20 functions for each caller.
    fn map_to_vec<T>(self, mut convert: impl FnMut(Self::Item) -> T) -> Vec<T> {
        let mut all = Vec::with_capacity(self.size_hint().0);
        for item in self {
            all.push(convert(item));
        }
        all
    }
}

impl<I: Iterator> MapToVec for I {}
