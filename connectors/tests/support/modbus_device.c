/* A device on libmodbus: modbus_device PORT, or modbus_device SERIAL_DEVICE for RTU.
 *
 * It has 32 registers and bits of each kind. Unit 9 never answers. 871.5 is in the input registers 0 to 7, in the orders
 * ABCD, CDAB, BADC and DCBA.
 */
#include <modbus/modbus.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/select.h>
#include <sys/socket.h>
#include <unistd.h>

enum { SIZE = 32, DEAD_UNIT = 9 };

static int answer(modbus_t *bus, modbus_mapping_t *memory) {
    uint8_t request[MODBUS_TCP_MAX_ADU_LENGTH];
    int size = modbus_receive(bus, request);
    if (size > 0 && request[modbus_get_header_length(bus) - 1] != DEAD_UNIT) {
        modbus_reply(bus, request, size, memory);
    }
    return size;
}

static void serve_tcp(int port, modbus_mapping_t *memory) {
    modbus_t *bus = modbus_new_tcp("127.0.0.1", port);
    int listener = modbus_tcp_listen(bus, 8);
    fd_set open;
    FD_ZERO(&open);
    FD_SET(listener, &open);
    for (;;) {
        fd_set ready = open;
        select(FD_SETSIZE, &ready, NULL, NULL, NULL);
        for (int socket = 0; socket < FD_SETSIZE; socket++) {
            if (!FD_ISSET(socket, &ready)) continue;
            if (socket == listener) {
                int accepted = accept(listener, NULL, NULL);
                if (accepted >= 0) FD_SET(accepted, &open);
                continue;
            }
            modbus_set_socket(bus, socket);
            if (answer(bus, memory) < 0) {
                close(socket);
                FD_CLR(socket, &open);
            }
        }
    }
}

int main(int count, char **arguments) {
    static const uint16_t floats[] = {0x4459, 0xE000, 0xE000, 0x4459, 0x5944, 0x00E0, 0x00E0, 0x5944};
    modbus_mapping_t *memory = modbus_mapping_new(SIZE, SIZE, SIZE, SIZE);
    if (count != 2) return 2;
    memcpy(memory->tab_input_registers, floats, sizeof floats);
    memory->tab_input_bits[3] = 1;
    if (arguments[1][0] != '/') serve_tcp(atoi(arguments[1]), memory);
    modbus_t *bus = modbus_new_rtu(arguments[1], 19200, 'N', 8, 1);
    modbus_set_slave(bus, 1);
    if (modbus_connect(bus) < 0) return 1;
    puts("ready");
    fflush(stdout);
    for (;;) answer(bus, memory);
}
