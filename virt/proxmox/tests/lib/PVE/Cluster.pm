package PVE::Cluster;

# The host to which Proxmox has assigned each guest.

use strict;
use warnings;

my %guests;

sub assign {
    my ($vmid, $node) = @_;
    return $guests{$vmid} = { node => $node };
}

sub get_vmlist { return { ids => \%guests } }

1;
