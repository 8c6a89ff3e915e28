//! Builds a B+tree from records in ascending order, with one unfinished node of each level in memory.
//!
//! Invariant: a branch has at least two children, or bbolt panics when it deletes below it. So a branch counts as full
//! while it has room for one more, and the last node of a level never begins a branch.

use crate::page::{ELEMENT_BYTES, Element, HEADER_BYTES, Payload, encode_node, node_bytes};

/// With leaves of one page, values of just over half a page would double the file. A single record may take more.
const LEAF_PAGES: usize = 4;

/// The end of a database, to which nodes are appended.
pub struct Pages {
    pub page_bytes: usize,
    pub next_id: u64,
    pub output: Vec<u8>,
}

impl Pages {
    /// Returns the id of the node's first page.
    pub fn append(&mut self, elements: &[Element]) -> u64 {
        let (id, pages) = (self.next_id, node_bytes(elements).div_ceil(self.page_bytes));
        let end = self.output.len() + pages * self.page_bytes;
        encode_node(id, pages as u64, elements, &mut self.output);
        self.output.resize(end, 0);
        self.next_id += pages as u64;
        id
    }
}

/// The first key and the page of a finished node.
type Child = (Vec<u8>, u64);

/// A tree whose keys all have the same size.
pub struct Tree {
    page_bytes: usize,
    key_bytes: usize,
    leaf: Vec<(Vec<u8>, Vec<u8>)>,
    leaf_bytes: usize,
    /// From the lowest level up. None is empty.
    branches: Vec<Vec<Child>>,
}

impl Tree {
    pub const fn new(page_bytes: usize, key_bytes: usize) -> Self {
        Self {
            page_bytes,
            key_bytes,
            leaf: Vec::new(),
            leaf_bytes: HEADER_BYTES,
            branches: Vec::new(),
        }
    }

    /// The number of pages that the tree will have with values of these sizes.
    pub fn count_pages(&self, value_sizes: impl Iterator<Item = usize>) -> u64 {
        let (mut pages, mut nodes, mut leaf_bytes) = (0, 1_usize, HEADER_BYTES);
        for bytes in value_sizes.map(|size| self.record_bytes(size)) {
            if self.is_full(leaf_bytes, bytes) {
                pages += leaf_bytes.div_ceil(self.page_bytes);
                (nodes, leaf_bytes) = (nodes + 1, HEADER_BYTES);
            }
            leaf_bytes += bytes;
        }
        while nodes > 1 {
            nodes = (nodes - 1).div_ceil(self.fanout());
            pages += nodes;
        }
        (pages + leaf_bytes.div_ceil(self.page_bytes)) as u64
    }

    pub fn push(&mut self, pages: &mut Pages, key: Vec<u8>, value: Vec<u8>) {
        let bytes = self.record_bytes(value.len());
        if self.is_full(self.leaf_bytes, bytes) {
            let leaf = self.append_leaf(pages);
            self.add_child(pages, leaf);
        }
        self.leaf.push((key, value));
        self.leaf_bytes += bytes;
    }

    /// Returns the page of the root.
    pub fn finish(&mut self, pages: &mut Pages) -> u64 {
        let mut last = self.append_leaf(pages);
        for mut children in self.branches.drain(..) {
            children.push(last);
            last = append_branch(pages, children);
        }
        last.1
    }

    fn add_child(&mut self, pages: &mut Pages, mut child: Child) {
        let fanout = self.fanout();
        for children in &mut self.branches {
            if children.len() < fanout {
                return children.push(child);
            }
            child = append_branch(pages, std::mem::replace(children, vec![child]));
        }
        self.branches.push(vec![child]);
    }

    fn append_leaf(&mut self, pages: &mut Pages) -> Child {
        let records = std::mem::take(&mut self.leaf);
        self.leaf_bytes = HEADER_BYTES;
        let elements =
            records.iter().map(|(key, value)| Element { key, payload: Payload::Value(value) });
        let id = pages.append(&elements.collect::<Vec<_>>());
        (records.into_iter().next().unwrap_or_default().0, id)
    }

    const fn record_bytes(&self, value_bytes: usize) -> usize {
        ELEMENT_BYTES + self.key_bytes + value_bytes
    }

    const fn is_full(&self, leaf_bytes: usize, next_bytes: usize) -> bool {
        leaf_bytes > HEADER_BYTES && leaf_bytes + next_bytes > LEAF_PAGES * self.page_bytes
    }

    const fn fanout(&self) -> usize {
        (self.page_bytes - HEADER_BYTES) / self.record_bytes(0) - 1
    }
}

fn append_branch(pages: &mut Pages, mut children: Vec<Child>) -> Child {
    assert!(children.len() >= 2, "a branch has at least two children");
    let elements = children.iter().map(|(key, id)| Element { key, payload: Payload::Child(*id) });
    let id = pages.append(&elements.collect::<Vec<_>>());
    (children.swap_remove(0).0, id)
}
