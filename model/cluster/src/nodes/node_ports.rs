//! The ports on which nodes reach each other.

/// One node's ports. A node has either [`Self::USUAL`] or [`Self::ALTERNATE`], and a cluster may have both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodePorts {
    /// The TCP port of a manager.
    pub control: u16,
    /// The UDP port for calls, images and volumes.
    pub bulk: u16,
    /// The UDP port of the tunnels. VXLAN uses the next one.
    pub data_path: u16,
}

impl NodePorts {
    /// The ports that a Docker swarm has, too.
    pub const USUAL: Self = Self { control: 2377, bulk: 7946, data_path: 4789 };
    /// The ports of a node on whose host another program has the usual ones.
    pub const ALTERNATE: Self = Self { control: 2477, bulk: 8046, data_path: 4889 };

    /// Returns the ports of a node with this control port. A user can choose any port, and then gets the usual others.
    #[must_use]
    pub const fn with_control(control: u16) -> Self {
        if control == Self::ALTERNATE.control { Self::ALTERNATE } else { Self { control, ..Self::USUAL } }
    }

    #[must_use]
    pub const fn udp(self) -> [u16; 3] {
        [self.bulk, self.data_path, self.data_path + 1]
    }
}

impl std::fmt::Display for NodePorts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [bulk, tunnels, vxlan] = self.udp();
        write!(f, "{}/tcp, {bulk}/udp, {tunnels}/udp and {vxlan}/udp", self.control)
    }
}
