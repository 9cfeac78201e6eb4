package PVE::Storage::Plugin;

# What the plugin uses of Proxmox's base class.

use strict;
use warnings;

sub write_common_header {
    my ($fh, $bytes) = @_;
    return syswrite $fh, pack 'Q<', $bytes;
}

sub read_common_header {
    my ($fh) = @_;
    sysread $fh, my $header, 8;
    return unpack 'Q<', $header;
}

1;
