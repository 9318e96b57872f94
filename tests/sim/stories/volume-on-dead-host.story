# An update that needs a volume on a dead host must not stop the instance.
seed 4941
leads 1
cluster 1
weft publish allow shop
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"2"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
settle
power-off cluster0/w108 for-good
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"5"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"emptyDir":{},"mountPath":"/tmp","name":"tmp"}]}]}}
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"9"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
