package PVE::INotify;

# The host on which the plugin runs.

use strict;
use warnings;

my $own;

sub set_nodename {
    my ($node) = @_;
    return $own = $node;
}

sub nodename { return $own }

1;
