// Serve govmomi's vCenter simulator on the loopback interface, for test_vcenter.py.
//
// The arguments are a certificate file, its key file, a user name and a password. The program prints its URL and a
// VM's UUID. The simulator's own tasks end at once, so each input line starts a task with that description ID, which
// runs until the next line.
package main

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"log"
	"net/url"
	"os"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/types"
)

func main() {
	certificate, err := tls.LoadX509KeyPair(os.Args[1], os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	model := simulator.VPX()
	defer model.Remove()
	if err := model.Create(); err != nil {
		log.Fatal(err)
	}
	model.Service.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
	model.Service.Listen = &url.URL{Host: "127.0.0.1:0", User: url.UserPassword(os.Args[3], os.Args[4])}
	server := model.Service.NewServer()
	defer server.Close()
	vm := simulator.Map.Any("VirtualMachine").(*simulator.VirtualMachine)
	fmt.Println("https://"+server.URL.Host, vm.Config.Uuid)

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		task := simulator.CreateTask(vm, "task", func(*simulator.Task) (types.AnyType, types.BaseMethodFault) {
			lines.Scan()
			return nil, nil
		})
		task.Info.DescriptionId = lines.Text()
		simulator.Map.WithLock(vm, func() { vm.RecentTask = append(vm.RecentTask, task.Self) })
		task.Run()
	}
}
