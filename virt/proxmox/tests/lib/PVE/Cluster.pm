package PVE::Cluster;

# The host to which Proxmox has assigned each guest.

use strict;
use warnings;

my %guests;
my $is_loaded = 1;

sub assign {
    my ($vmid, $node) = @_;
    return $guests{$vmid} = { node => $node };
}

# As in a process that has not read the list yet.
sub unload { return $is_loaded = 0 }

sub cfs_update { return $is_loaded = 1 }

sub get_vmlist { return $is_loaded ? { ids => \%guests } : {} }

1;
