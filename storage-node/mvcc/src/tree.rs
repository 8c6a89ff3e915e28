//! A persistent ordered set: an AVL tree whose versions share their unchanged nodes.
//!
//! A clone takes constant time. A change copies the path to its item, and no clone sees it. Each node has a summary of
//! its subtree, with which a search leaves out subtrees (Cormen et al., "Augmenting data structures").

use std::cmp::Ordering;
use std::sync::Arc;

/// The order of a tree, and what its nodes know about their subtrees.
pub(crate) trait TreeOrder {
    type Item: Clone;
    type Summary;

    fn compare(a: &Self::Item, b: &Self::Item) -> Ordering;

    fn summarise(item: &Self::Item, children: [Option<&Self::Summary>; 2]) -> Self::Summary;
}

pub(crate) struct Tree<O: TreeOrder>(Option<Arc<TreeNode<O>>>);

/// The heights of the children differ by at most one.
struct TreeNode<O: TreeOrder> {
    item: O::Item,
    summary: O::Summary,
    height: u8,
    /// The smaller items, then the greater ones.
    children: [Tree<O>; 2],
}

impl<O: TreeOrder> Tree<O> {
    pub(crate) const fn new() -> Self {
        Self(None)
    }

    /// A tree of distinct items in any order.
    pub(crate) fn of(mut items: Vec<O::Item>) -> Self {
        items.sort_by(O::compare);
        Self::of_sorted(&items)
    }

    fn of_sorted(items: &[O::Item]) -> Self {
        let (smaller, rest) = items.split_at(items.len() / 2);
        let Some((item, greater)) = rest.split_first() else { return Self::new() };
        Self::join(item.clone(), [Self::of_sorted(smaller), Self::of_sorted(greater)])
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn summary(&self) -> Option<&O::Summary> {
        self.0.as_ref().map(|node| &node.summary)
    }

    /// Adds an item, or replaces the one that compares equal.
    pub(crate) fn insert(&mut self, item: O::Item) {
        let Some(node) = self.root() else {
            *self = Self::join(item, [Self::new(), Self::new()]);
            return;
        };
        let mut children = node.children.clone();
        *self = match O::compare(&item, &node.item) {
            Ordering::Equal => Self::join(item, children),
            order => {
                children[usize::from(order.is_gt())].insert(item);
                Self::balance(node.item.clone(), children)
            }
        };
    }

    /// Removes the item that compares equal, if there is one.
    pub(crate) fn remove(&mut self, item: &O::Item) {
        let Some(node) = self.root() else { return };
        let mut children = node.children.clone();
        *self = match O::compare(item, &node.item) {
            Ordering::Equal => match node.children[1].items_from(|_| false).next() {
                Some(next) => {
                    children[1].remove(next);
                    Self::balance(next.clone(), children)
                }
                None => node.children[0].clone(),
            },
            order => {
                children[usize::from(order.is_gt())].remove(item);
                Self::balance(node.item.clone(), children)
            }
        };
    }

    /// The items in order, without the leading ones for which `is_before` holds.
    pub(crate) fn items_from(&self, is_before: impl Fn(&O::Item) -> bool) -> TreeItems<'_, O> {
        let mut items = TreeItems { path: Vec::new() };
        items.descend(self, is_before);
        items
    }

    /// An item with the greatest rank, of those that have one. `bound` is at least the rank of every item of a subtree.
    pub(crate) fn greatest<'a, R: Ord>(
        &'a self,
        rank: impl Fn(&'a O::Item) -> Option<R>,
        bound: impl Fn(&'a O::Summary) -> Option<R>,
    ) -> Option<&'a O::Item> {
        let mut best = (None, None);
        if self.summary().and_then(&bound).is_some() {
            self.search(&rank, &bound, &mut best);
        }
        best.1
    }

    fn search<'a, R: Ord>(
        &'a self,
        rank: &impl Fn(&'a O::Item) -> Option<R>,
        bound: &impl Fn(&'a O::Summary) -> Option<R>,
        best: &mut (Option<R>, Option<&'a O::Item>),
    ) {
        let Some(node) = self.root() else { return };
        let own = rank(&node.item);
        if own > best.0 {
            *best = (own, Some(&node.item));
        }
        let mut children = node.children.each_ref().map(|it| (it.summary().and_then(bound), it));
        if children[0].0 < children[1].0 {
            children.swap(0, 1);
        }
        for (at_most, child) in children {
            if at_most > best.0 {
                child.search(rank, bound, best);
            }
        }
    }

    fn root(&self) -> Option<&TreeNode<O>> {
        #[cfg(test)]
        VISITED.set(VISITED.get() + 1);
        self.0.as_deref()
    }

    fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }

    fn join(item: O::Item, children: [Self; 2]) -> Self {
        let summary = O::summarise(&item, children.each_ref().map(Self::summary));
        let height = children[0].height().max(children[1].height()) + 1;
        Self(Some(Arc::new(TreeNode { item, summary, height, children })))
    }

    /// Joins children whose heights differ by at most two.
    fn balance(item: O::Item, mut children: [Self; 2]) -> Self {
        let high = usize::from(children[1].height() > children[0].height());
        if children[high].height() <= children[1 - high].height() + 1 {
            return Self::join(item, children);
        }
        let child = children[high].0.clone().expect("it is higher than another tree");
        if child.children[1 - high].height() > child.children[high].height() {
            children[high] = Self::rotate(child.item.clone(), child.children.clone(), 1 - high);
        }
        Self::rotate(item, children, high)
    }

    /// Joins children so that the root of one of them is on top.
    fn rotate(item: O::Item, mut children: [Self; 2], side: usize) -> Self {
        let top = children[side].0.take().expect("only the higher child is raised");
        let mut below = top.children.clone();
        children[side] = std::mem::take(&mut below[1 - side]);
        below[1 - side] = Self::join(item, children);
        Self::join(top.item.clone(), below)
    }
}

impl<O: TreeOrder> Clone for Tree<O> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<O: TreeOrder> Default for Tree<O> {
    fn default() -> Self {
        Self::new()
    }
}

impl<O: TreeOrder> std::fmt::Debug for Tree<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a tree of height {}", self.height())
    }
}

/// The items of a [`Tree`] in order.
pub(crate) struct TreeItems<'a, O: TreeOrder> {
    /// Nodes whose item and greater child are still to come; the next one is the last.
    path: Vec<&'a TreeNode<O>>,
}

impl<'a, O: TreeOrder> TreeItems<'a, O> {
    fn descend(&mut self, mut tree: &'a Tree<O>, is_before: impl Fn(&O::Item) -> bool) {
        while let Some(node) = tree.root() {
            let is_before = is_before(&node.item);
            if !is_before {
                self.path.push(node);
            }
            tree = &node.children[usize::from(is_before)];
        }
    }
}

impl<'a, O: TreeOrder> Iterator for TreeItems<'a, O> {
    type Item = &'a O::Item;

    fn next(&mut self) -> Option<Self::Item> {
        let node = self.path.pop()?;
        self.descend(&node.children[1], |_| false);
        Some(&node.item)
    }
}

#[cfg(test)]
thread_local! {
    /// The nodes that this thread has visited in all trees.
    pub(crate) static VISITED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// Numbers, summarised by how many there are.
    struct Counted;

    impl TreeOrder for Counted {
        type Item = u8;
        type Summary = usize;

        fn compare(a: &u8, b: &u8) -> Ordering {
            a.cmp(b)
        }

        fn summarise(_: &u8, children: [Option<&usize>; 2]) -> usize {
            1 + children.into_iter().flatten().sum::<usize>()
        }
    }

    fn is_balanced(tree: &Tree<Counted>) -> bool {
        tree.root().is_none_or(|TreeNode { children, .. }| {
            children[0].height().abs_diff(children[1].height()) <= 1
                && children.iter().all(is_balanced)
        })
    }

    proptest! {
        #[test]
        fn every_version_of_a_tree_stays_a_balanced_set(
            mut model in prop::collection::btree_set(0..64_u8, 0..32),
            changes in prop::collection::vec((any::<bool>(), 0..64_u8), 0..100),
            first in 0..64_u8,
        ) {
            let mut tree = Tree::<Counted>::of(model.iter().rev().copied().collect());
            let mut versions: Vec<(_, BTreeSet<u8>)> = vec![(tree.clone(), model.clone())];
            for (inserts, item) in changes {
                if inserts {
                    tree.insert(item);
                    model.insert(item);
                } else {
                    tree.remove(&item);
                    model.remove(&item);
                }
                versions.push((tree.clone(), model.clone()));
            }
            for (tree, model) in versions {
                prop_assert!(is_balanced(&tree));
                prop_assert!(tree.items_from(|item| *item < first).eq(model.range(first..)));
                prop_assert_eq!(tree.summary().copied().unwrap_or(0), model.len());
            }
        }
    }
}
