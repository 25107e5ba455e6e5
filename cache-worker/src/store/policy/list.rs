//! Doubly linked lists for the eviction policies. All lists share one array of nodes and use array
//! indexes as links. An entry's `id` is its index, and it is in at most one list.

/// The null link.
const NONE: u32 = u32::MAX;

/// An entry's links, and the metadata that all policies need.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListNode {
    prev: u32,
    next: u32,
    /// The space that the entry occupies, in bytes.
    pub(super) cost: u32,
    /// The hash of the entry's key.
    pub(super) hash: u32,
    /// The policy's logical times of the entry's last two counted requests, newest first.
    pub(super) stamps: [u32; 2],
    /// The list that contains the entry, or [`ABSENT`].
    pub(super) list: u8,
    /// Whether the first stamp is that of a prefetch, which no request has followed.
    pub(super) is_prefetch: bool,
}

/// The value of `ListNode::list` for an entry that is not in any list.
pub(super) const ABSENT: u8 = u8::MAX;

#[derive(Debug, Clone, Copy)]
struct Ends {
    head: u32,
    tail: u32,
    bytes: u64,
    len: u32,
}

/// A set of `N` lists. The head of each list is its most recently used entry.
#[derive(Debug)]
pub(super) struct Lists<const N: usize> {
    nodes: Vec<ListNode>,
    ends: [Ends; N],
}

impl<const N: usize> Default for Lists<N> {
    fn default() -> Self {
        Lists { nodes: Vec::new(), ends: [Ends { head: NONE, tail: NONE, bytes: 0, len: 0 }; N] }
    }
}

impl<const N: usize> Lists<N> {
    /// Returns the entry if it is in a list.
    pub(super) fn get(&self, id: u32) -> Option<&ListNode> {
        self.nodes.get(id as usize).filter(|n| n.list != ABSENT)
    }

    /// Returns the total cost of the entries in `list`.
    pub(super) fn bytes(&self, list: u8) -> u64 {
        self.ends[list as usize].bytes
    }

    /// Returns the least recently used entry of `list`, or [`NONE`] if the list is empty.
    pub(super) fn tail(&self, list: u8) -> u32 {
        self.ends[list as usize].tail
    }

    /// Returns the number of entries in all lists.
    pub(super) fn len(&self) -> usize {
        self.ends.iter().map(|e| e.len as usize).sum()
    }

    /// Inserts an entry at the head of `list`, replacing any existing entry with the same id.
    pub(super) fn add(&mut self, id: u32, list: u8, hash: u32, cost: u32, stamps: [u32; 2]) {
        self.unlink(id);
        let at = id as usize;
        let node = ListNode { prev: NONE, next: NONE, cost, hash, stamps, list: ABSENT, is_prefetch: false };
        if at >= self.nodes.len() {
            self.nodes.resize(at + 1, node);
        }
        self.nodes[at] = node;
        self.push(id, list);
    }

    /// Sets [`ListNode::is_prefetch`] until the entry is added again.
    pub(super) fn mark_as_prefetch(&mut self, id: u32) {
        self.nodes[id as usize].is_prefetch = true;
    }

    /// Moves an existing entry to the head of `list`.
    pub(super) fn move_to(&mut self, id: u32, list: u8) {
        if self.unlink(id) {
            self.push(id, list);
        }
    }

    /// Removes an entry and returns whether it was in a list.
    pub(super) fn unlink(&mut self, id: u32) -> bool {
        let Some(&ListNode { prev, next, cost, list, .. }) = self.get(id) else { return false };
        let ends = &mut self.ends[list as usize];
        ends.bytes -= cost as u64;
        ends.len -= 1;
        match prev {
            NONE => ends.head = next,
            p => self.nodes[p as usize].next = next,
        }
        match next {
            NONE => ends.tail = prev,
            n => self.nodes[n as usize].prev = prev,
        }
        self.nodes[id as usize].list = ABSENT;
        true
    }

    /// Returns the least recently used `usable` entry of `list` without removing it. Examines at
    /// most `scan_max` entries.
    pub(super) fn oldest(&self, list: u8, scan_max: usize, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let mut id = self.tail(list);
        for _ in 0..scan_max {
            if id == NONE {
                return None;
            }
            if usable(id) {
                return Some(id);
            }
            id = self.nodes[id as usize].prev;
        }
        None
    }

    /// Returns the memory that the nodes use.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        self.nodes.capacity() * size_of::<ListNode>()
    }

    fn push(&mut self, id: u32, list: u8) {
        let ends = &mut self.ends[list as usize];
        let old = ends.head;
        ends.head = id;
        if ends.tail == NONE {
            ends.tail = id;
        }
        ends.len += 1;
        let node = &mut self.nodes[id as usize];
        ends.bytes += node.cost as u64;
        node.prev = NONE;
        node.next = old;
        node.list = list;
        if old != NONE {
            self.nodes[old as usize].prev = id;
        }
    }
}
