"""Tests of the port reservations that keep parallel tests from using the same port."""

import socket

import psutil
import pytest

from tests.harness.ports import MAX_RESERVATIONS, reserve_port


def kernel_assigned_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def test_kernel_does_not_assign_a_reserved_port():
    reserved = {reserve_port() for _ in range(MAX_RESERVATIONS)}
    assert len(reserved) == MAX_RESERVATIONS
    # Without reservations, about 20 of these would collide.
    assert reserved.isdisjoint(kernel_assigned_port() for _ in range(5000))


def test_server_can_start_and_restart_on_a_reserved_port():
    address = ("127.0.0.1", reserve_port())
    for _ in range(2):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        with socket.create_server(address), socket.create_connection(address) as client:
            assert client.getpeername() == address


def test_reservations_use_a_bounded_number_of_file_descriptors():
    before = psutil.Process().num_fds()
    for _ in range(4 * MAX_RESERVATIONS):
        reserve_port()
    assert psutil.Process().num_fds() - before < 2 * MAX_RESERVATIONS
